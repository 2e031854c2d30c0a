"""The options for a launch are not dropped in silence when the program has its job already."""

from runtime.api import implicit_job
from runtime.base.logs import warn_once
from runtime.job import Entry
from tests.support.worker_process import worker_spec


def test_options_that_come_too_late_are_named(tmp_path, monkeypatch, caplog):
    warn_once.cache_clear()
    spec = worker_spec(tmp_path, Entry("script", "x.py"))
    monkeypatch.setattr(implicit_job.context, "get_identity", lambda: spec)
    monkeypatch.setattr(implicit_job.by_value, "enable", lambda program: None)
    monkeypatch.setattr(implicit_job, "_started_options", {"output": False})
    implicit_job.join(None, {"output": False})
    assert not caplog.messages
    implicit_job.join(None, {"output": False, "log_dir": "logs"})
    [warning] = caplog.messages
    assert warning.startswith("log_dir: no effect")
