"""Find and stop a worker that runs below a *wrapper*: a tool or a shell in its role's `python`.

The agent has started only the wrapper. A profiler that gets SIGTERM dies without its report, so
the signal goes to the worker, and each wrapper ends by itself when its child has ended.

The worker holds a POSIX lock on a file, and the agent asks the kernel who holds that lock. A pid
in a file would not do: the worker may have another pid in a container, and a pid may be used
again. The lock ends with the worker, and forked children do not inherit it.
"""

from __future__ import annotations

import fcntl
import os
import signal
import struct
from contextlib import suppress
from itertools import pairwise

from runtime.processes import proctable, spawn
from runtime.processes.jobdir import locate_worker_lock
from runtime.processes.proctable import ProcessInfo

_FLOCK_STRUCT = struct.Struct("hhqqi4x")
"""The `struct flock` of fcntl(2): type, whence, start, length and pid."""


def announce_worker(address: str) -> None:
    """Let the agent find this process, if it is a worker below a wrapper."""
    if os.getsid(0) == os.getpid():
        return  # The agent has started this very process.
    with suppress(OSError):  # Without the lock, the agent signals the wrapper.
        fd = os.open(locate_worker_lock(address), os.O_WRONLY | os.O_CREAT, 0o600)
        os.set_inheritable(fd, True)  # The lock must outlast an `exec` of the program.
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # A wrapper may die of the signal that stops the job, while the worker has yet to save.
        # From now on the agent decides whether the worker ends with its wrapper.
        spawn.outlive_parent()


def was_announced(address: str) -> bool:
    """Return whether the worker at `address` runs below a wrapper, or has done so."""
    return os.path.exists(locate_worker_lock(address))


def find_wrapped_worker(address: str) -> ProcessInfo | None:
    """Return the process that has called `announce_worker`, or None if there is none any more."""
    query = _FLOCK_STRUCT.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    try:
        with open(locate_worker_lock(address), "rb") as file:
            answer = fcntl.fcntl(file, fcntl.F_GETLK, query)
    except OSError:
        return None
    lock_type, *_, pid = _FLOCK_STRUCT.unpack(answer)
    if lock_type == fcntl.F_UNLCK or pid <= 0:
        return None
    return proctable.read_process(pid)


def ask_to_stop(root_pid: int, worker: ProcessInfo | None, number: int) -> list[ProcessInfo]:
    """Signal a worker, and those shells above it that have a trap. Return the worker and its
    wrappers.

    `root_pid` is the outermost wrapper. `worker` is None if the worker has ended, and its wrappers
    are still writing their reports. A shell's other children get no signal, since the worker may
    still print to one of them, such as `tee`.
    """
    if worker is None:
        _signal_trap(root_pid, number)
        return []

    processes = [worker, *_list_wrappers(worker)]
    for child, wrapper in pairwise(processes):
        if _has_exit_trap(wrapper.pid):
            _suspend_until_exit(wrapper, child)
        else:
            _resume_if_suspended(wrapper)
        _signal_trap(wrapper.pid, number)
    spawn.send_signal(worker.pid, spawn.choose_stop_signal(worker.pid, number))
    _resume_if_suspended(worker)
    return processes


def _list_wrappers(worker: ProcessInfo) -> list[ProcessInfo]:
    """Return the processes between a worker and this agent, beginning with the worker's parent."""
    ancestors = []
    pid = worker.parent
    while pid != os.getpid():
        ancestor = proctable.read_process(pid)
        if ancestor is None:
            return []  # The worker does not descend from this agent, so these are not the job's.
        ancestors.append(ancestor)
        pid = ancestor.parent
    return ancestors


def _resume_if_suspended(process: ProcessInfo) -> None:
    # A running process gets no SIGCONT, since gdb would halt it for that signal.
    if process.state == "T":
        spawn.send_signal(process.pid, signal.SIGCONT)


def _signal_trap(pid: int, number: int) -> None:
    """Signal a wrapper if it is a shell with a trap. Any other shell goes on with its script."""
    number = spawn.choose_stop_signal(pid, number)
    # Where /proc does not show the handlers, as in gVisor, the shell may have a trap.
    if spawn.is_shell(pid) and proctable.has_signal_handler(pid, number) is not False:
        spawn.send_signal(pid, number)


def _has_exit_trap(pid: int) -> bool:
    """Return whether a wrapper is a bash with a trap on EXIT.

    Such a shell catches every fatal signal, even SIGSYS. It then runs that trap at once, which
    might remove or copy files that the worker is still writing.
    """
    return spawn.is_shell(pid) and bool(proctable.has_signal_handler(pid, signal.SIGSYS))


def _suspend_until_exit(shell: ProcessInfo, child: ProcessInfo) -> None:
    """Suspend a shell until its child has exited, so that it acts on its signals only then."""
    from runtime.processes.watch import ExitWatcher  # A worker must not import asyncio for this.

    def resume() -> None:
        watcher.close()
        if proctable.is_alive(shell):
            spawn.send_signal(shell.pid, signal.SIGCONT)

    with suppress(OSError):  # The child has exited already.
        watcher = ExitWatcher(child.pid, resume)
        spawn.send_signal(shell.pid, signal.SIGSTOP)
