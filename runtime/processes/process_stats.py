"""Read from /proc what a process and its threads are doing.

None of these files needs the lock on the process's memory, so reading them does not block on a
process that is stuck in the kernel. psutil does not offer the last three of them, and importing it
would delay the start of every job.
"""

from __future__ import annotations

import os
from typing import NamedTuple

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

# These are indices in /proc/PID/stat, counted from the field after the name.
_USER_TIME_INDEX = 11
_SYSTEM_TIME_INDEX = 12
_RESIDENT_PAGES_INDEX = 21


class ProcessStats(NamedTuple):
    """The state of a process or of a thread, and what it has used."""

    state: str
    """The kernel's letter for the state. That of a process is its main thread's."""
    cpu_s: float
    memory_bytes: int


def read_stats(pid: int, thread_id: int | None = None) -> ProcessStats | None:
    """Return the stats of a process or of one of its threads, or None if it is gone."""
    path = f"/proc/{pid}/stat" if thread_id is None else f"/proc/{pid}/task/{thread_id}/stat"
    _, _, after_name = _read_text(path).rpartition(")")
    fields = after_name.split()
    if not fields:
        return None
    ticks = int(fields[_USER_TIME_INDEX]) + int(fields[_SYSTEM_TIME_INDEX])
    return ProcessStats(
        state=fields[0],
        cpu_s=ticks / _TICKS_PER_SECOND,
        memory_bytes=int(fields[_RESIDENT_PAGES_INDEX]) * _PAGE_BYTES,
    )


def list_thread_ids(pid: int) -> list[int]:
    """Return the kernel's ids of a process's threads, oldest first. The main thread has `pid`."""
    try:
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return []


def read_kernel_function(pid: int) -> str:
    """Return the kernel function in which a process sleeps, or "" if the kernel does not tell."""
    name = _read_text(f"/proc/{pid}/wchan").strip()
    return "" if name == "0" else name


def would_handle_signal(pid: int, thread_id: int, number: int) -> bool:
    """Return whether a thread would run a handler for a signal that is sent to it now.

    That is so if the process catches the signal, and the thread neither blocks it nor has one
    pending already.
    """
    masks = {}
    for line in _read_text(f"/proc/{pid}/task/{thread_id}/status").splitlines():
        key, _, value = line.partition(":")
        if key in ("SigCgt", "SigBlk", "SigPnd"):
            masks[key] = int(value, 16)
    handled = masks.get("SigCgt", 0) & ~masks.get("SigBlk", 0) & ~masks.get("SigPnd", 0)
    return bool(handled & (1 << (number - 1)))


def _read_text(path: str) -> str:
    """Return the contents of a file in /proc, or "" if its process is gone."""
    try:
        with open(path, "rb") as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""
