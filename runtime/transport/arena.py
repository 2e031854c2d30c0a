"""How much shared memory the workers of a host may have together: a bound, and what each of them uses.

The agent makes the table, eight bytes a worker, and clears the cell of a worker that has died: what
that one had, the kernel has freed. The agent's own workers open it by the agent's entry in /proc.
Ranks that somebody else has started may be in other user namespaces, and get it over a socket.
"""

from __future__ import annotations

import logging
import mmap
import os
import socket
from contextlib import suppress
from typing import NamedTuple

from runtime.base import syscalls
from runtime.processes import cgroups, descriptors
from runtime.transport.unix_listener import UnixListener

logger = logging.getLogger(__name__)

_ANSWER_S = 10.0
_CELL_BYTES = 8
_PART = 4
"""By default it is this part of the memory that the host's processes may use."""


class ArenaSpec(NamedTuple):
    """What the agent tells a worker: the table, its own cell there, and the bytes that all may use."""

    path: str
    place: int
    bytes: int


class ArenaTable:
    """The agent's side."""

    def __init__(self, size: int, members: int) -> None:
        """Raises `OSError`."""
        self._size = size
        self._free = list(range(members))
        self._fd = syscalls.memfd_create("allowances")
        os.posix_fallocate(self._fd, 0, _CELL_BYTES * members)
        self._path = f"/proc/{os.getpid()}/fd/{self._fd}"

    @classmethod
    def create(cls, size: int | None, members: int) -> ArenaTable | None:
        """For so many workers; None where there is to be no shared memory. `size` None: the default."""
        if not members or size == 0:
            return None
        try:
            return cls(compute_default_size() if size is None else size, members)
        except OSError as error:
            logger.warning("no shared memory for large buffers between workers: %s", error)
            return None

    def serve(self, path: str) -> UnixListener:
        """Hand the table out at a socket, which later specs name. The caller closes the listener."""
        listener = UnixListener(path, self._send_table)
        listener.open()
        self._path = path
        return listener

    def _send_table(self, connection: socket.socket) -> None:
        # A worker that gets no table does without shared memory.
        with connection, suppress(OSError):
            descriptors.send(connection, self._fd)

    def make_spec(self, place: int) -> ArenaSpec:
        """For the worker of that place."""
        return ArenaSpec(self._path, place, self._size)

    def claim_slot(self) -> ArenaSpec | None:
        """For a new worker; None when all places are taken."""
        return self.make_spec(self._free.pop()) if self._free else None

    def release_slot(self, place: int) -> None:
        """The worker there is dead."""
        os.pwrite(self._fd, bytes(_CELL_BYTES), _CELL_BYTES * place)
        self._free.append(place)


class ArenaAccount:
    """A worker's side. Methods are called under a lock of the caller's."""

    def __init__(self, spec: ArenaSpec) -> None:
        """Raises `OSError` where the agent is gone."""
        fd = _open_table(spec.path)
        try:
            self._cells = memoryview(mmap.mmap(fd, 0)).cast("Q")
        finally:
            os.close(fd)
        self._place, self._bytes = spec.place, spec.bytes
        self._cells[spec.place] = 0

    def has_room(self, size: int) -> bool:
        """Tell whether the host's processes may have `size` bytes more."""
        return sum(self._cells) + size <= self._bytes

    def take(self, size: int) -> bool:
        """May this process have `size` bytes more? Two that ask at the same moment may get a little more than there is."""
        if not self.has_room(size):
            return False
        self._cells[self._place] += size
        return True

    def give_back(self, size: int) -> None:
        self._cells[self._place] = max(0, self._cells[self._place] - size)  # the agent may clear it


def compute_default_size() -> int:
    """Return the part of `read_memory_limit` that the workers of a host may share by default."""
    return read_memory_limit() // _PART


def read_memory_limit() -> int:
    """Return the memory that this host's processes may use: our cgroups' least limit, or all."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([physical, *(limit.size for limit in cgroups.find_memory_limits())])


def _open_table(path: str) -> int:
    """Return a descriptor of the table, from the agent's entry in /proc or from its socket."""
    if path.startswith("/proc/"):
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    with socket.socket(socket.AF_UNIX) as link:
        link.settimeout(_ANSWER_S)
        link.connect(path)
        fd = descriptors.receive(link)
    if fd is None:
        raise ConnectionError("the agent did not send its table")
    return fd
