"""A script that does what programs do, and checks that its watcher is not in the way."""

import gc
import os
import signal
import socket
import sys
import threading
import weakref
from contextlib import suppress
from pathlib import Path

from runtime import current_worker
from runtime.status.pulse import read_pulse
from runtime.status.watcher_protocol import STACK_SIGNAL, STATE_QUESTION
from tests.support import watchers

spec = current_worker()._spec
modules_at_start = set(sys.modules)


def read_signal_set(task, name):
    status = Path(f"/proc/self/task/{task}/status").read_text()
    bits = int(status.partition(f"{name}:")[2].split()[0], 16)
    return {number for number in range(1, 65) if bits >> (number - 1) & 1}


def check_thread_is_hidden():
    watchers.fetch_state(spec)
    known_tasks = {os.getpid(), *(thread.native_id for thread in threading.enumerate())}
    assert [thread.name for thread in threading.enumerate()] == ["MainThread"]
    # One thread watches, one answers, and one waits for signals.
    hidden_tasks = watchers.wait_for(
        lambda: set(map(int, os.listdir("/proc/self/task"))) - known_tasks,
        lambda tasks: len(tasks) == 3,
    )
    wanted = {signal.SIGTERM, signal.SIGINT, signal.SIGALRM, signal.SIGCHLD, STACK_SIGNAL}
    for task in hidden_tasks:
        assert wanted <= read_signal_set(task, "SigBlk")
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
    assert look_with_a_local()() is None
    assert gc.isenabled()


def check_watcher_imports_nothing():
    watchers.wait_for_next_pulse(spec)
    assert watchers.ask(spec, STATE_QUESTION)
    assert set(sys.modules) == modules_at_start, set(sys.modules) - modules_at_start


def list_open_files():
    files = {}
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            files[int(fd)] = os.readlink(f"/proc/self/fd/{fd}")
    return files


def is_watchers(file):
    return file.startswith("socket:") or file.endswith((".pulse", ".stack"))


def wait_for_watchers_own_files():
    """Return the descriptors of the watcher's three files, once it has closed all connections."""

    def list_descriptors():
        return [fd for fd, file in list_open_files().items() if is_watchers(file)]

    return watchers.wait_for(list_descriptors, lambda fds: len(fds) == 3)


def check_forked_child():
    assert STACK_SIGNAL in read_signal_set(os.getpid(), "SigCgt")
    wait_for_watchers_own_files()
    child = os.fork()
    if child == 0:
        current_worker().phase("of the child").__enter__()
        has_handler = STACK_SIGNAL in read_signal_set(os.getpid(), "SigCgt")
        os._exit(has_handler or any(map(is_watchers, list_open_files().values())))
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


def check_reused_descriptors_are_left_alone():
    """Put a server of the program's at the numbers of all the watcher's descriptors."""
    fds = wait_for_watchers_own_files()
    server = socket.create_server(("127.0.0.1", 0))
    server.settimeout(watchers.TIMEOUT_S)
    for fd in fds:
        os.dup2(server.fileno(), fd)

    child = os.fork()
    if child == 0:
        os._exit(not all(os.path.exists(f"/proc/self/fd/{fd}") for fd in fds))
    assert os.waitpid(child, 0)[1] == 0

    with server, socket.create_connection(server.getsockname()):
        watchers.wait_for_next_pulse(spec)
        watchers.wait_for_next_pulse(spec)
        connection, _ = server.accept()
        connection.close()
    assert STACK_SIGNAL not in read_signal_set(os.getpid(), "SigCgt")


check_watcher_imports_nothing()
check_thread_is_hidden()
check_nothing_is_kept_alive()
check_forked_child()
check_title()
check_reused_descriptors_are_left_alone()
assert os.environ["TORCH_FR_BUFFER_SIZE"] == "2000"
print("checked")
