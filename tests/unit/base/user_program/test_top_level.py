"""A script's log level, in a worker that gets its code by value."""

import logging
import pickle

import pytest

from runtime.plan import shipping
from runtime.wire import values


@pytest.fixture(autouse=True)
def _restore_process(monkeypatch, caplog):
    monkeypatch.setattr(values, "PICKLER", values.PICKLER)  # Code that arrives replaces it.
    monkeypatch.setattr(logging.lastResort, "level", logging.WARNING)
    caplog.set_level(logging.WARNING)


def test_the_log_level_travels_and_leaves_basic_config_to_the_worker(monkeypatch, capsys, caplog):
    caplog.set_level(logging.INFO)
    entry = shipping.make_entry(lambda: logging.getLogger("mine").info("shown"))
    logging.root.setLevel(logging.WARNING)

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        function = pickle.loads(entry.code)
        function()
        logging.basicConfig(format="own: %(message)s")
        function()

    assert capsys.readouterr().err == "shown\nown: shown\n"


@pytest.mark.parametrize(
    "options", [{"level": "ERROR"}, {"level": "DEBUG", "filename": "/dev/null"}]
)
def test_a_script_with_a_quiet_screen_leaves_the_workers_level_alone(options, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        logging.basicConfig(**options)
        entry = shipping.make_entry(lambda: None)
        logging.root.handlers[0].close()
    logging.root.setLevel(logging.WARNING)

    pickle.loads(entry.code)

    assert logging.root.level == logging.WARNING
