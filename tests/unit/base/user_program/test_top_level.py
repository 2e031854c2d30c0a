"""A script's log level and seed, in a worker that gets its code by value."""

import logging
import pickle

import pytest
import torch

from runtime.base.logs import warn_once
from runtime.base.user_program import top_level
from runtime.plan import shipping
from runtime.wire import values


@pytest.fixture(autouse=True)
def _restore_process(monkeypatch, caplog):
    monkeypatch.setattr(values, "PICKLER", values.PICKLER)  # Code that arrives replaces it.
    monkeypatch.setattr(top_level, "_is_script_seeded", False)
    monkeypatch.setattr(logging.lastResort, "level", logging.WARNING)
    caplog.set_level(logging.WARNING)
    warn_once.cache_clear()
    with torch.random.fork_rng(devices=[]):
        yield


@pytest.mark.parametrize("script_seeds", [False, True])
@pytest.mark.parametrize("worker_seeds", [False, True])
@pytest.mark.parametrize("worker_draws", [False, True])
def test_only_unseeded_draws_under_a_seeded_script_warn(
    script_seeds, worker_seeds, worker_draws, caplog
):
    torch.seed()
    if script_seeds:
        torch.manual_seed(0)
    entry = shipping.make_entry(lambda: None)

    torch.seed()
    pickle.loads(entry.code)
    if worker_seeds:
        torch.manual_seed(1)
    if worker_draws:
        torch.rand(1)
    state = torch.get_rng_state()
    top_level.warn_of_unseeded_draws()
    top_level.warn_of_unseeded_draws()

    assert caplog.text.count("unseeded") == (script_seeds and worker_draws and not worker_seeds)
    assert torch.equal(torch.get_rng_state(), state)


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
