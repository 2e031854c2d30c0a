"""Imitate the durations of a large model: a process that dies slowly, and a slow disk.

A test's worker dies in milliseconds, and its checkpoint is written in less than a second. With an
8B model, the kernel needs half a minute to free the pinned memory, and a write takes minutes.
"""

from __future__ import annotations

import ctypes
import os
import threading
from concurrent.futures import Future
from pathlib import Path

_PTRACE_CONT = 7
_PTRACE_SEIZE = 0x4206
_PTRACE_O_TRACEEXIT = 0x40
_PTRACE_EVENT_EXIT = 6
_WAIT_FOR_ALL = 0x40000000  # This is __WALL, with which a tracer can wait for any tracee.

_libc = ctypes.CDLL(None, use_errno=True)


class SlowDeath:
    """Holds a process in its exit, where it runs no more code and SIGKILL does not speed it up.

    The process runs as usual until it exits or is killed. It is then held for `seconds`, or until
    `release`. This uses ptrace, which needs no root for a descendant of the calling process.
    Raises `ProcessLookupError` or `PermissionError` if the process has ended already.
    """

    def __init__(self, pid: int, seconds: float | None = None) -> None:
        self._pid = pid
        self._seconds = seconds
        self._is_released = threading.Event()
        self.has_ended = False
        """Whether the process has begun to die, and is held no longer."""

        # The kernel accepts requests only from the thread that has attached to the process.
        attached: Future[None] = Future()
        tracer = threading.Thread(target=self._trace, args=[attached], name="tracer", daemon=True)
        tracer.start()
        attached.result()

    def release(self) -> None:
        """Let the process die without further delay."""
        self._is_released.set()

    def _trace(self, attached: Future[None]) -> None:
        if self._request(_PTRACE_SEIZE, _PTRACE_O_TRACEEXIT) != 0:
            number = ctypes.get_errno()
            attached.set_exception(OSError(number, f"ptrace: {os.strerror(number)}"))
            return
        attached.set_result(None)

        while True:
            _, status = os.waitpid(self._pid, _WAIT_FOR_ALL)
            if not os.WIFSTOPPED(status):
                break
            event = status >> 16
            if event == _PTRACE_EVENT_EXIT:
                self._is_released.wait(self._seconds)
            # A stop without an event is for a signal, which the process gets only if we pass it on.
            pending_signal = 0 if event else os.WSTOPSIG(status)
            self._request(_PTRACE_CONT, pending_signal)
        self.has_ended = True

    def _request(self, request: int, data: int) -> int:
        arguments = map(ctypes.c_long, (request, self._pid, 0, data))
        return _libc.ptrace(*arguments)


class SlowDisk:
    """Sets the speed at which Python processes write the parts of checkpoints.

    It affects the processes that have `SITE_FOLDER` in their PYTHONPATH, and the path `speed_file`
    in the variable `SPEED_FILE_VARIABLE`. The speed can change during a write.
    """

    SITE_FOLDER = Path(__file__).with_name("slow_disk")
    SPEED_FILE_VARIABLE = "SLOW_DISK_SPEED_FILE"

    def __init__(self, speed_file: Path) -> None:
        self.speed_file = speed_file

    def limit_speed(self, bytes_per_second: float) -> None:
        # The file is replaced as a whole, so that no writer reads half of it.
        draft = self.speed_file.with_suffix(".draft")
        draft.write_text(str(bytes_per_second))
        draft.replace(self.speed_file)

    def hang(self) -> None:
        self.limit_speed(0)

    def lift_limit(self) -> None:
        self.speed_file.unlink(missing_ok=True)
