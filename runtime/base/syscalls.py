"""System calls that the Pythons of conda and uv may lack, since they are built against an old C library.

Each raises `OSError`.
"""

from __future__ import annotations

import os

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_MFD_CLOEXEC = 1


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process has ended."""
    return (
        os.pidfd_open(pid)
        if hasattr(os, "pidfd_open")
        else call_libc("syscall", _PIDFD_OPEN, pid, 0)
    )


def pidfd_send_signal(fd: int, number: int) -> None:
    call_libc("syscall", _PIDFD_SEND_SIGNAL, fd, number, None, 0)


def memfd_create(name: str) -> int:
    """An anonymous file."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def call_libc(function: str, *arguments: object) -> int:
    """Call a function of the C library that gives -1 for an error."""
    import ctypes  # late: the launcher starts its agent before it needs this

    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
