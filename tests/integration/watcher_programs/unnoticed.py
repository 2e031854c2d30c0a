"""A script that does what programs do, and checks that its watcher is not in the way."""

import gc
import os
import signal
import sys
import threading
import weakref
from pathlib import Path

from runtime import current_worker
from runtime.status.pulse import read_pulse
from runtime.status.watcher_protocol import STACK_SIGNAL
from tests.support import watchers

spec = current_worker()._spec


def read_signal_set(task, name):
    status = Path(f"/proc/self/task/{task}/status").read_text()
    bits = int(status.partition(f"{name}:")[2].split()[0], 16)
    return {number for number in range(1, 65) if bits >> (number - 1) & 1}


def check_thread_is_hidden():
    watchers.fetch_state(spec)
    known_tasks = {os.getpid(), *(thread.native_id for thread in threading.enumerate())}
    assert [thread.name for thread in threading.enumerate()] == ["MainThread", "runtime-signals"]
    # The thread that has answered ends by itself.
    (watcher_task,) = watchers.wait_for(
        lambda: set(map(int, os.listdir("/proc/self/task"))) - known_tasks,
        lambda tasks: len(tasks) == 1,
    )
    wanted = {signal.SIGTERM, signal.SIGINT, signal.SIGALRM, signal.SIGCHLD, STACK_SIGNAL}
    assert wanted <= read_signal_set(watcher_task, "SigBlk")
    assert read_signal_set(os.getpid(), "SigBlk") == set()


def check_nothing_is_kept_alive():
    class Tensor:
        pass

    def look_with_a_local():
        tensor = Tensor()
        watchers.fetch_state(spec)
        return weakref.ref(tensor)

    gc.disable()
    assert look_with_a_local()() is None
    assert not gc.isenabled()
    gc.enable()


def list_open_files():
    links = [Path(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    return [str(link.readlink()) for link in links if link.is_symlink()]


def is_watchers(file):
    return file.startswith("socket:") or file.endswith((".pulse", ".stack"))


def check_forked_child():
    assert STACK_SIGNAL in read_signal_set(os.getpid(), "SigCgt")
    assert len(list(filter(is_watchers, list_open_files()))) >= 3
    child = os.fork()
    if child == 0:
        current_worker().phase("of the child").__enter__()
        has_handler = STACK_SIGNAL in read_signal_set(os.getpid(), "SigCgt")
        os._exit(has_handler or any(map(is_watchers, list_open_files())))
    assert os.waitpid(child, 0)[1] == 0
    assert read_pulse(spec).phase == ""
    assert watchers.fetch_state(spec).stacks


def check_title():
    title = Path("/proc/self/cmdline").read_text().rstrip("\0 ")
    assert title == f"runtime worker trainer-0 of job {spec.job_id}", title
    assert Path("/proc/self/comm").read_text() == "trainer-0\n"
    assert b"RUNTIME_TEST_JOB=" in Path("/proc/self/environ").read_bytes()
    assert "SPT_NOENV" not in os.environ
    assert sys.argv[1:] == ["--token", "secret"]


check_thread_is_hidden()
check_nothing_is_kept_alive()
check_forked_child()
check_title()
assert os.environ["TORCH_FR_BUFFER_SIZE"] == "2000"
print("checked")
