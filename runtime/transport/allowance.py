"""How much shared memory the workers of a host may have together: a bound, and what each of them uses.

The agent makes the table, eight bytes a worker, and clears the cell of a worker that has died: what that one had, the
kernel has freed. Workers open it by the agent's entry in /proc.
"""

from __future__ import annotations

import logging
import mmap
import os
from pathlib import PurePosixPath
from typing import NamedTuple

from runtime import syscalls

logger = logging.getLogger(__name__)

_CELL_BYTES = 8
_PART = 4
"""By default it is this part of the memory that the host's processes may use."""


class AllowanceSpec(NamedTuple):
    """What the agent tells a worker: the table, its own cell there, and the bytes that all may use."""

    path: str
    place: int
    bytes: int


class Allowances:
    """The agent's side."""

    def __init__(self, size: int, members: int) -> None:
        """Raises `OSError`."""
        self._size, self._free = size, list(range(members))
        self._fd = syscalls.memfd_create("allowances")
        os.posix_fallocate(self._fd, 0, _CELL_BYTES * members)

    @classmethod
    def make(cls, size: int | None, members: int) -> Allowances | None:
        """For so many workers; None where there is to be no shared memory. `size` None: the default."""
        if not members or size == 0:
            return None
        try:
            return cls(default_size() if size is None else size, members)
        except OSError as error:
            logger.warning("no shared memory for large buffers between workers: %s", error)
            return None

    def spec(self, place: int) -> AllowanceSpec:
        """For the worker of that place."""
        return AllowanceSpec(f"/proc/{os.getpid()}/fd/{self._fd}", place, self._size)

    def take(self) -> AllowanceSpec | None:
        """For a new worker; None when all places are taken."""
        return self.spec(self._free.pop()) if self._free else None

    def clear(self, place: int) -> None:
        """The worker there is dead."""
        os.pwrite(self._fd, bytes(_CELL_BYTES), _CELL_BYTES * place)
        self._free.append(place)


class Allowance:
    """A worker's side. Methods are called under a lock of the caller's."""

    def __init__(self, spec: AllowanceSpec) -> None:
        """Raises `OSError` where the agent is gone."""
        fd = os.open(spec.path, os.O_RDWR | os.O_CLOEXEC)
        try:
            self._cells = memoryview(mmap.mmap(fd, 0)).cast("Q")
        finally:
            os.close(fd)
        self._place, self._bytes = spec.place, spec.bytes
        self._cells[spec.place] = 0

    def take(self, size: int) -> bool:
        """May this process have `size` bytes more? Two that ask at the same moment may get a little more than there is."""
        if sum(self._cells) + size > self._bytes:
            return False
        self._cells[self._place] += size
        return True

    def give_back(self, size: int) -> None:
        self._cells[self._place] = max(0, self._cells[self._place] - size)  # the agent may clear it


def default_size() -> int:
    """Return the part of `memory_limit` that the workers of a host may share by default."""
    return memory_limit() // _PART


def memory_limit() -> int:
    """Return the memory that this host's processes may use: our cgroups' least limit, or all."""
    limits: list[int | None] = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    try:
        with open("/proc/self/cgroup") as file:
            groups = [line.rstrip().split(":", 2) for line in file]
    except (OSError, ValueError):
        groups = []
    for _, controllers, path in groups:
        root, name = "/sys/fs/cgroup", "memory.max"
        if controllers == "memory":  # version 1
            root, name = "/sys/fs/cgroup/memory", "memory.limit_in_bytes"
        elif controllers:
            continue
        inside = PurePosixPath(path.lstrip("/"))
        limits += [_number(f"{root}/{above}/{name}") for above in (inside, *inside.parents)]
    return min(limit for limit in limits if limit is not None)


def _number(path: str) -> int | None:
    try:
        with open(path) as file:
            return int(file.read())
    except (OSError, ValueError):  # no such file, or "max"
        return None
