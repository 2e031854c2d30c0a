"""Which signal asks a worker to stop."""

import os
import signal
from types import SimpleNamespace

from runtime.agent.supervision import supervised
from runtime.job import Entry
from runtime.processes import spawn
from tests.support.worker_process import worker_spec


def test_workers_whose_handlers_are_unknown_get_sigterm_and_one_warning(
    tmp_path, monkeypatch, caplog
):
    sent = []
    monkeypatch.setattr(spawn, "send_signal", lambda pid, number: sent.append(number))
    monkeypatch.setattr(spawn, "has_signal_handler", lambda pid, number: None)  # as in gVisor
    supervised._warn_of_unknown_handlers.cache_clear()
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    running = SimpleNamespace(pid=os.getpid(), exit=None)

    for _ in range(2):
        process = supervised.SupervisedProcess(spec, None, running, None, oom_kills_at_start=0)
        process.ask_to_stop(grace_s=30, code=128 + signal.SIGUSR1)

    assert sent == [signal.SIGTERM, signal.SIGCONT] * 2
    assert caplog.text.count("a handler for SIGUSR1 here, so it gets SIGTERM") == 1
