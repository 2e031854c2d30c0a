"""Make the system calls that the Pythons of conda and uv may lack.

Those are built against an old C library. Each function raises `OSError` if the call fails.
"""

from __future__ import annotations

import errno
import os

# These numbers are the same on x86-64 and ARM.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1

_TGKILL_BY_MACHINE = {"x86_64": 234, "aarch64": 131, "riscv64": 131, "ppc64le": 250}


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when the process has ended."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(fd: int, number: int) -> None:
    """Send a signal to the process behind a pidfd, which cannot hit a reused pid."""
    call_libc("syscall", _PIDFD_SEND_SIGNAL, fd, number, None, 0)


def tgkill(pid: int, thread_id: int, number: int) -> None:
    """Send a signal to one thread of a process."""
    call_number = _TGKILL_BY_MACHINE.get(os.uname().machine)
    if call_number is None:
        raise OSError(errno.ENOSYS, "the number of tgkill is not known for this processor")
    call_libc("syscall", call_number, pid, thread_id, number)


def memfd_create(name: str) -> int:
    """Create an anonymous file in memory, and return its descriptor."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def call_libc(function: str, *arguments: object) -> int:
    """Call a function of the C library that returns -1 for an error."""
    import ctypes  # Imported late, so that the launcher starts its agent sooner.

    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
