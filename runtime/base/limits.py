"""Raise the limit of open files, and say which limit of Linux lies behind an error.

Workers inherit the raised limit. Go and systemd give children the old soft limit back, for the sake
of `select`. But a worker needs a descriptor for each peer, `select` fails only for descriptors that
the old limit would have refused, and vLLM and NCCL raise the limit anyway.
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import threading
from contextlib import ExitStack, suppress

_FD_SETSIZE = 1024
_WANTED_OPEN_FILES = 65536
"""The soft limit that our processes give themselves. A master needs about ten for each host.

Users' programs inherit it, and some close every descriptor up to the limit before they start a
child. With the hard limit, which is a billion in some containers, that would take minutes.
"""

OPEN_FILES_ADVICE = "raise the hard limit of `ulimit -n`"
_MEMORY_ADVICE = "free some memory, or raise the container's limit, `ulimit -v` or vm.max_map_count"
_TASK_LIMIT_ADVICE = "raise `ulimit -u`, `ulimit -v` or the container's limit of pids"
_ADVICE_BY_ERRNO = {
    errno.EMFILE: OPEN_FILES_ADVICE,
    errno.ETOOMANYREFS: OPEN_FILES_ADVICE,
    errno.ENFILE: "raise the host's fs.file-max",
    errno.ENOMEM: _MEMORY_ADVICE,
    errno.ENOBUFS: _MEMORY_ADVICE,
    errno.ENOSPC: "free some memory or disk space, or raise the container's limit",
    errno.EFBIG: "raise `ulimit -f`",
    errno.EAGAIN: _TASK_LIMIT_ADVICE,
    errno.ENOSYS: "the kernel lacks a system call, or the container's seccomp profile forbids it",
}


def raise_open_file_limit() -> None:
    """Raise this process's soft limit of open files, as far as its hard limit allows."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(_WANTED_OPEN_FILES, hard_limit)
    if soft_limit < wanted:
        # Ignore a failure. A sandbox may forbid raising the limit, and a small job does not need
        # it.
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard_limit))


def explain(error: BaseException) -> str:
    """Return the text of `error`, with advice if an operating system limit has caused it."""
    if isinstance(error, MemoryError):
        return f"out of memory: {_MEMORY_ADVICE}"
    # ZeroMQ's errors have a number too, but are no `OSError`s.
    number = getattr(error, "errno", None)
    if number in _ADVICE_BY_ERRNO:
        return f"{error}: {_ADVICE_BY_ERRNO[number]}"
    if isinstance(error, OSError | ThreadLimitError):
        return str(error)
    return f"{type(error).__name__}: {error}"


def is_reached(error: OSError) -> bool:
    """Return whether `error` says that this process lacks descriptors or memory."""
    return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)


def check_descriptors(count: int) -> None:
    """Raise `OSError` unless this process could open `count` more descriptors now."""
    with ExitStack() as opened:
        for _ in range(count):
            opened.callback(os.close, os.eventfd(0))


def read_descriptor_budget() -> int:
    """Return half of the limit on open files. What only saves time keeps its descriptors below.

    The system hands out the lowest free number, so a higher one means that half are in use.
    """
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft_limit // 2


def leave_room_for_select(fd: int) -> int:
    """Return `fd`, or a higher descriptor in its place if the low numbers are filling up.

    `select` fails from number 1,024 on, so the program may need the lower ones for its own files.
    """
    are_low_numbers_filling = _FD_SETSIZE // 4 <= fd < _FD_SETSIZE
    if not are_low_numbers_filling:
        return fd
    if read_descriptor_budget() < 8 * _FD_SETSIZE:
        return fd  # Skipping the low numbers would cost too much of the budget.
    try:
        higher_fd = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, _FD_SETSIZE)
    except OSError:  # All higher numbers are taken.
        return fd
    os.close(fd)
    return higher_fd


class ThreadLimitError(RuntimeError):
    """A thread could not be started."""


def start_thread(thread: threading.Thread) -> None:
    """Start `thread`, or raise `ThreadLimitError`."""
    try:
        thread.start()
    except RuntimeError as error:
        raise ThreadLimitError(
            f"cannot start the thread {thread.name}: {_TASK_LIMIT_ADVICE}"
        ) from error
