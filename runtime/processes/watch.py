"""Report the exit of a child process to the event loop.

A pidfd makes this take well under a millisecond, and needs no thread.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress

from runtime.base import syscalls, threads
from runtime.processes import spawn
from runtime.processes.family import Family


class ChildWatcher:
    """Reaps one child when it exits, and then calls `on_exit` on the event loop's thread.

    It never signals a pid that another process may have taken since.
    """

    def __init__(self, pid: int, on_exit: Callable[[ChildWatcher, spawn.ExitStatus], None]) -> None:
        self.pid = pid
        self.exit: spawn.ExitStatus | None = None
        """The child's exit status, or None while it runs."""
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._pidfd = syscalls.pidfd_open(pid)
        self._loop.add_reader(self._pidfd, self.poll)

    def poll(self) -> spawn.ExitStatus | None:
        """Return None while the child runs, and else its status, after `on_exit` has run."""
        if self.exit is not None:
            return self.exit
        try:
            reaped_pid, status = os.waitpid(self.pid, os.WNOHANG)
        except ChildProcessError:
            status = 0  # Somebody else has reaped it, so we only know that it is gone.
        else:
            if reaped_pid == 0:
                return None
        self.exit = spawn.ExitStatus.from_status(status)
        self.close()
        self._on_exit(self, self.exit)
        return self.exit

    def send_signal(self, number: int) -> None:
        """Signal the child, unless it has exited."""
        if self.exit is None:
            spawn.send_signal(self.pid, number)

    def kill(self) -> None:
        """Kill the child and the processes that it has started, unless it has exited."""
        if self.exit is None:
            Family(self.pid).kill()
            self.send_signal(signal.SIGKILL)  # The search in /proc can miss a process.

    def disown(self) -> None:
        """Let the child outlive this event loop. A daemon thread reaps it."""

        def reap() -> None:
            with suppress(ChildProcessError):
                os.waitpid(self.pid, 0)

        self.close()
        threads.start_daemon("runtime-reaper", reap)

    def close(self) -> None:
        """Stop watching, and leave the child running. This is idempotent."""
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1
