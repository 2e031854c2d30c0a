"""Which signal asks a worker to stop, and what is said of its death."""

import gc
import os
import signal
from types import SimpleNamespace

from runtime.agent.supervision import supervised
from runtime.base.text.phrases import format_size
from runtime.checkpoint.save.memory import StagingMemory
from runtime.job import Entry
from runtime.processes import proctable, spawn
from runtime.transport import staging
from tests.support.worker_process import worker_spec


def test_workers_whose_handlers_are_unknown_get_sigterm_and_one_warning(
    tmp_path, monkeypatch, caplog
):
    sent = []
    monkeypatch.setattr(spawn, "send_signal", lambda pid, number: sent.append(number))
    monkeypatch.setattr(proctable, "has_signal_handler", lambda pid, number: None)  # as in gVisor
    supervised._warn_of_unknown_handlers.cache_clear()
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    running = SimpleNamespace(pid=os.getpid(), exit=None)

    for _ in range(2):
        process = supervised.SupervisedProcess(spec, None, running, None, oom_kills_at_start=0)
        process.ask_to_stop(grace_s=30, code=128 + signal.SIGUSR1)

    assert sent == [signal.SIGTERM, signal.SIGCONT] * 2
    assert caplog.text.count("a handler for SIGUSR1 here, so it gets SIGTERM") == 1


def test_an_out_of_memory_kill_names_the_copies_of_all_workers(tmp_path, monkeypatch):
    monkeypatch.setattr(supervised, "count_oom_kills", lambda: 1)
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    process = supervised.SupervisedProcess(spec, None, SimpleNamespace(pid=1), None, 0)
    killed = SimpleNamespace(code=None, signal=signal.SIGKILL, cause="SIGKILL")
    assert process.describe_death(killed, 0).evidence.endswith("count rose")

    gc.collect()
    size = staging._measure_own_copies() + (5 << 20)
    memory = StagingMemory(5 << 20)
    staging.note_copies(spec)
    staging.note_copies(SimpleNamespace(address=f"{spec.address}2"))
    memory.release()
    assert f"took up to {format_size(2 * size)}" in process.describe_death(killed, 0).evidence


def test_a_worker_is_asked_to_stop_when_sighup_has_ended_its_wrapper(tmp_path, monkeypatch):
    sent = []
    monkeypatch.setattr(spawn, "send_signal", lambda pid, number: sent.append((pid, number)))
    worker = SimpleNamespace(pid=7)
    monkeypatch.setattr(supervised.wrappers, "find_wrapped_worker", lambda address: worker)
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    process = supervised.SupervisedProcess(spec, None, None, None, 0)
    process.pass_on_wrapper_exit(spawn.ExitStatus(signal=signal.SIGHUP))
    assert sent == [(7, signal.SIGTERM)]
