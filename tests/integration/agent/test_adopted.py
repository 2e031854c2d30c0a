"""How the end of somebody else's child is seen and read, with and without pidfds."""

import asyncio
import os
import select
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from runtime.agent.exits import is_exiting, read_exit_status
from runtime.base import syscalls
from runtime.processes import proctable, spawn
from runtime.processes.spawn import ExitStatus
from runtime.processes.watch import ExitWatcher
from tests.integration.launcher.waiting import until
from tests.support.needs import need_root

NOBODY = 65534

PARENT_THAT_REAPS_ON_REQUEST = """
import ctypes, os, sys, threading, time
pid = os.fork()
if pid == 0:
    threading.Thread(target=time.sleep, args=[60]).start()
    ctypes.CDLL(None).pthread_exit(None)
print(pid, flush=True)
sys.stdin.read()
os.kill(pid, 9)
os.wait()
"""


@contextmanager
def make_zombie(code):
    """Yield a process that has run `code` and is not reaped, what /proc says of it, and a pidfd."""
    with subprocess.Popen([sys.executable, "-S", "-c", code]) as process:
        pidfd = syscalls.pidfd_open(process.pid)
        try:
            assert select.select([pidfd], [], [], 20)[0]
            yield process, proctable.read_process(process.pid), pidfd
        finally:
            os.close(pidfd)


@pytest.mark.parametrize(
    ("code", "exit"),
    [
        ("raise SystemExit(3)", ExitStatus(3)),
        ("pass", ExitStatus()),
        ("import os; os.kill(os.getpid(), 9)", ExitStatus(signal=signal.SIGKILL)),
    ],
)
def test_the_end_is_known_before_and_after_the_parent_has_collected_it(code, exit):
    with make_zombie(code) as (process, info, pidfd):
        assert read_exit_status(info, pidfd) == exit
        assert read_exit_status(info, None) == exit
        process.wait()
        major, minor = map(int, Path("/proc/sys/kernel/osrelease").read_text().split(".")[:2])
        knows = (major, minor) >= (6, 15)
        assert read_exit_status(info, pidfd) == (exit if knows else None)
        assert read_exit_status(info, None) is None


def test_a_process_that_runs_or_was_never_seen_has_not_ended_in_any_way():
    assert read_exit_status(proctable.read_process(os.getpid()), None) is None
    assert read_exit_status(None, None) is None


def test_a_later_process_with_the_same_pid_is_neither_read_nor_killed():
    with make_zombie("pass") as (_, info, _):
        assert read_exit_status(info._replace(started=info.started - 1), None) is None
    with subprocess.Popen(["sleep", "60"]) as process:
        info = proctable.read_process(process.pid)
        assert not spawn.kill_exact_process(info._replace(started=info.started - 1))
        assert spawn.kill_exact_process(info)
    assert process.returncode == -signal.SIGKILL


def test_the_zeros_of_gvisor_are_no_good_end(monkeypatch):
    # gVisor's line for a zombie has its state and its start time, but no flags and no exit code.
    line = " ".join(["7 (python) Z", *["0"] * 18, "13", *["0"] * 30])
    with monkeypatch.context() as patch:
        patch.setattr(proctable, "_read_text", lambda path: line)
        info = proctable.read_process(os.getpid())
        assert read_exit_status(info, None) is None
        assert is_exiting(info.pid)


def test_the_zero_that_linux_shows_to_another_user_is_no_good_end():
    need_root()
    with make_zombie("raise SystemExit(3)") as (_, info, _):
        os.seteuid(NOBODY)
        try:
            status = read_exit_status(info, None)
        finally:
            os.seteuid(0)
    assert status is None


def test_a_process_that_proc_does_not_show_is_not_gone(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        info = proctable.read_process(process.pid)
        monkeypatch.setattr(proctable, "read_process", lambda pid: None)
        assert proctable.is_alive(info)
        assert not proctable.is_gone(info.pid)
    assert not proctable.is_alive(info)
    assert proctable.is_gone(info.pid)


@pytest.mark.parametrize("has_pidfds", [True, False])
async def test_a_process_has_exited_with_its_last_thread(monkeypatch, has_pidfds):
    if not has_pidfds:
        monkeypatch.setattr(syscalls, "pidfd_open", lambda pid: None)
    command = [sys.executable, "-S", "-c", PARENT_THAT_REAPS_ON_REQUEST]
    exited = asyncio.Event()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes) as parent:  # noqa: ASYNC220
        pid = int(parent.stdout.readline())
        watcher = ExitWatcher(pid, exited.set)
        await until(lambda: proctable.read_process(pid).state == "Z")
        await asyncio.sleep(0.05)
        assert not exited.is_set()

        os.kill(pid, signal.SIGKILL)
        await until(exited.is_set)
        watcher.close()
    with pytest.raises(ProcessLookupError):
        ExitWatcher(pid, exited.set)
