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
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise

from runtime.processes import proctable, spawn
from runtime.processes.jobdir import locate_worker_lock
from runtime.processes.proctable import ProcessInfo

_FLOCK_STRUCT = struct.Struct("hhqqi4x")
"""The `struct flock` of fcntl(2): type, whence, start, length and pid."""

_SIDECAR_DELAY_S = 2.0
"""How long a shell's other children get to end by themselves, as `tee` does, after the worker."""
_EXIT_TRAP_S = 1.0
"""How long before the kill a shell may run its trap on EXIT, although its worker has not ended."""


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


def ask_to_stop(worker: ProcessInfo, number: int, grace_s: float) -> list[ProcessInfo]:
    """Signal a worker, and the shells above it. All are killed in `grace_s`.

    Return the processes whose end the stop waits for: the worker, its wrappers, and the *sidecars*,
    which are the shells' other children. The worker may still need a sidecar, or print to it, so
    the sidecars get the signal only when the worker has ended.
    """
    chain = [worker, *_list_wrappers(worker)]
    sidecars = []
    for child, wrapper in pairwise(chain):
        own_sidecars = _list_sidecars(wrapper, child)
        if own_sidecars:
            _call_after_exit(child, partial(_stop_sidecars_soon, own_sidecars, number))
        sidecars += own_sidecars

        is_shell = spawn.is_shell(wrapper.pid)
        shell_signal = spawn.choose_stop_signal(wrapper.pid, number)
        if is_shell and _would_exit_at_once(wrapper.pid, shell_signal):
            _suspend_until_exit(wrapper, child, max(grace_s - _EXIT_TRAP_S, 0.0))
        else:
            _resume_if_suspended(wrapper)
        if is_shell:
            # A script must not go on to its next line as if the worker had finished its work.
            spawn.send_signal(wrapper.pid, shell_signal)

    spawn.send_signal(worker.pid, spawn.choose_stop_signal(worker.pid, number))
    _resume_if_suspended(worker)
    return chain + sidecars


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


def _would_exit_at_once(shell_pid: int, number: int) -> bool:
    """Return whether a shell has no trap for the signal, or is a bash with a trap on EXIT.

    Such a bash catches every fatal signal, even SIGSYS. It then runs that trap at once, which
    might remove or copy files that the worker is still writing.
    """
    # Where /proc does not show the handlers, as in gVisor, the shell may have a trap.
    lacks_trap = proctable.has_signal_handler(shell_pid, number) is False
    return lacks_trap or bool(proctable.has_signal_handler(shell_pid, signal.SIGSYS))


def _suspend_until_exit(shell: ProcessInfo, child: ProcessInfo, limit_s: float) -> None:
    """Suspend a shell until its child has exited, so that it acts on its signals only then."""

    def resume() -> None:
        if proctable.is_alive(shell):
            spawn.send_signal(shell.pid, signal.SIGCONT)

    spawn.send_signal(shell.pid, signal.SIGSTOP)
    _call_after_exit(child, resume)
    _call_later(limit_s, resume)


def _list_sidecars(wrapper: ProcessInfo, child: ProcessInfo) -> list[ProcessInfo]:
    """Return the children of a shell other than `child`. A tool looks after its own children."""
    pids = []
    with suppress(OSError):  # The wrapper has exited, or does not let us inspect it.
        if spawn.is_shell(wrapper.pid):
            pids = proctable.list_children(wrapper.pid)
    others = [proctable.read_process(pid) for pid in pids if pid != child.pid]
    return [other for other in others if other is not None]


def _stop_sidecars_soon(sidecars: list[ProcessInfo], number: int) -> None:
    def stop() -> None:
        for sidecar in filter(proctable.is_alive, sidecars):
            spawn.ask_to_stop(sidecar.pid, number)

    _call_later(_SIDECAR_DELAY_S, stop)


# Workers import this module too, and must not pay for asyncio. So these two import it themselves.


def _call_after_exit(process: ProcessInfo, callback: Callable[[], None]) -> None:
    from runtime.processes.watch import ExitWatcher

    def on_exit() -> None:
        watcher.close()
        callback()

    try:
        watcher = ExitWatcher(process.pid, on_exit)
    except OSError:  # The process has exited already.
        callback()


def _call_later(delay_s: float, callback: Callable[[], None]) -> None:
    import asyncio

    asyncio.get_running_loop().call_later(delay_s, callback)
