"""A fault in the watcher does not harm its worker."""

import logging

from runtime.job import Entry
from runtime.worker.watcher import thread
from runtime.worker.watcher.phases import OpenPhases
from tests.support.worker_process import worker_spec


def test_only_the_first_failure_is_a_warning(tmp_path, monkeypatch, caplog):
    def fail():
        raise KeyError("a fault in the watcher")

    watcher = thread.Watcher(worker_spec(tmp_path, Entry("script", "train.py")), OpenPhases())
    monkeypatch.setattr(watcher, "_read_counters", fail)
    with caplog.at_level(logging.DEBUG, thread.logger.name):
        watcher._write_pulse()
        watcher._write_pulse()

    assert [record.levelname for record in caplog.records] == ["WARNING", "DEBUG"]
    assert "could not count its progress; the worker goes on" in caplog.text
    assert "a fault in the watcher" in caplog.text
