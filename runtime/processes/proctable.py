"""Read the kernel's process table from /proc.

The launcher, the reaper and every worker import this module first, so it uses neither asyncio
nor psutil.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

_RESOURCE_TRACKER_COMMAND_TEXT = b"from multiprocessing.resource_tracker import main"


class ProcessInfo(NamedTuple):
    """One process, as /proc/PID/stat describes it."""

    pid: int
    name: str
    state: str
    """The kernel's letter for the state, such as "R" (running) or "Z" (zombie)."""
    parent: int
    session: int
    started: int
    """The start time in clock ticks since boot. A later process with the same pid has another."""

    @property
    def has_exited(self) -> bool:
        """Return whether the process had exited, and only waited to be reaped."""
        return self.state in "ZX"


def read_process(pid: int) -> ProcessInfo | None:
    """Return what /proc says about a process, or None if the process is gone or hidden."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            line = file.read().decode(errors="replace")
    except OSError:
        return None
    # The name stands in parentheses, and may itself contain spaces and parentheses.
    up_to_name, _, after_name = line.rpartition(")")
    fields = after_name.split()
    return ProcessInfo(
        pid=pid,
        name=up_to_name.partition("(")[2],
        state=fields[0],
        parent=int(fields[1]),
        session=int(fields[3]),
        started=int(fields[19]),
    )


def identify_own_process() -> tuple[int, int]:
    """Return the pid and the start time of this process, which together are unique on a host."""
    info = read_process(os.getpid())
    assert info is not None
    return info.pid, info.started


def is_gone(pid: int) -> bool:
    """Return whether a process has exited, no matter whether it has been reaped."""
    info = read_process(pid)
    if info is None:
        return not _can_be_signalled(pid)
    return info.has_exited


def is_alive(info: ProcessInfo) -> bool:
    """Return whether a process still runs. A later process with the same pid does not count."""
    current = read_process(info.pid)
    if current is None:
        return _can_be_signalled(info.pid)
    return current.started == info.started and not current.has_exited


def _can_be_signalled(pid: int) -> bool:
    """Return whether this user has a process with that pid, without asking /proc.

    With `hidepid`, /proc hides a process that forbids tracing. And at the limit of open files,
    nothing in it can be read. Neither means that the process is gone.
    """
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def iter_processes() -> Iterator[ProcessInfo]:
    """Yield every process of this host."""
    for entry in os.listdir("/proc"):
        if not entry.isdigit():
            continue
        info = read_process(int(entry))
        if info is not None:
            yield info


def list_children(pid: int) -> list[int]:
    """Return the pids of the direct children of a process, including zombies."""
    children: list[int] = []
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/children") as file:
                children.extend(int(word) for word in file.read().split())
    except FileNotFoundError:
        if os.path.exists(f"/proc/{pid}"):
            # This kernel was built without the file "children".
            return [info.pid for info in iter_processes() if info.parent == pid]
    except ProcessLookupError:
        pass
    return children


def list_descendants(pid: int | None = None) -> list[ProcessInfo]:
    """Return all living descendants of a process, by default of this one."""
    seen = set[int]()
    descendants: list[ProcessInfo] = []
    pending = [os.getpid() if pid is None else pid]
    while pending:
        for child in list_children(pending.pop()):
            if child in seen:
                continue
            seen.add(child)
            pending.append(child)
            info = read_process(child)
            if info is not None and not info.has_exited:
                descendants.append(info)
    return descendants


def read_command_line(pid: int) -> bytes:
    """Return the arguments of a process, separated by NUL bytes, or nothing if it is gone."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            return file.read()
    except OSError:
        return b""


def is_resource_tracker(pid: int) -> bool:
    """Return whether a process is the resource tracker of `multiprocessing`.

    A tracker removes a program's shared memory and semaphores once all their users have exited,
    and then exits by itself. If it is killed first, it removes nothing.
    """
    return _RESOURCE_TRACKER_COMMAND_TEXT in read_command_line(pid)
