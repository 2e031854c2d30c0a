"""Bounds the shared memory that the workers of a host may hold together, which is their *arena*.

The agent makes a table with a slot of eight bytes for each worker, in which that worker records how
much it holds. The agent clears the slot of a dead worker, whose memory the kernel has freed.

The agent's own workers open the table through the agent's entry in /proc. Ranks that another
launcher has started may be in other user namespaces, so they get it over a socket.

A broadcast may exceed the bound, since the alternative is a copy for each worker.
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

_AGENT_ANSWER_TIMEOUT_S = 10.0
_USAGE_COUNTER_BYTES = 8
_MEMORY_TO_ARENA_RATIO = 4
"""By default the arena is a quarter of the memory that the host's processes may use."""


class ArenaSpec(NamedTuple):
    """What a worker needs to use the arena, which is its host's budget of shared memory.

    `path` leads to the table of all workers' usage, `slot` is this worker's entry in that table,
    and `bytes` is the size of the budget.
    """

    path: str
    slot: int
    bytes: int


class ArenaTable:
    """The agent's table of how much of the arena, the host's shared memory, each worker uses.

    The constructor raises `OSError`.
    """

    def __init__(self, size: int, worker_count: int) -> None:
        self._size = size
        self._free_slots = list(range(worker_count))
        self._fd = syscalls.memfd_create("allowances")
        os.posix_fallocate(self._fd, 0, _USAGE_COUNTER_BYTES * worker_count)
        self._path = f"/proc/{os.getpid()}/fd/{self._fd}"

    @classmethod
    def create(cls, size: int | None, worker_count: int) -> ArenaTable | None:
        """Make an arena of `size` bytes, or return None if there is to be no shared memory.

        A `size` of None stands for the default.
        """
        if not worker_count or size == 0:
            return None
        try:
            if size is None:
                size = compute_default_size()
            return cls(size, worker_count)
        except OSError as error:
            logger.warning("no shared memory for large buffers between workers: %s", error)
            return None

    def serve(self, path: str) -> UnixListener:
        """Send the table's descriptor to each worker that connects to the unix socket `path`.

        Specs that are made from now on name that socket. The caller closes the returned listener.
        """
        listener = UnixListener(path, self._send_table_descriptor)
        listener.open()
        self._path = path
        return listener

    def _send_table_descriptor(self, connection: socket.socket) -> None:
        # Ignore a failure. A worker that does not get the table simply uses no shared memory.
        with connection, suppress(OSError):
            descriptors.send(connection, self._fd)

    def make_spec(self, slot: int) -> ArenaSpec:
        """Return the `ArenaSpec` for the worker whose entry in the usage table is `slot`."""
        return ArenaSpec(self._path, slot, self._size)

    def claim_slot(self) -> tuple[str, int, int] | None:
        """Give a new worker an entry in the usage table, and return the fields of its `ArenaSpec`.

        Return None if all entries are taken.
        """
        if not self._free_slots:
            return None
        # Return a plain tuple. To unpickle an `ArenaSpec`, every worker would have to import this
        # module, and with it asyncio.
        return self._path, self._free_slots.pop(), self._size

    def release_slot(self, slot: int) -> None:
        """Clear the slot of a dead worker, so that a new one can have it."""
        os.pwrite(self._fd, bytes(_USAGE_COUNTER_BYTES), _USAGE_COUNTER_BYTES * slot)
        self._free_slots.append(slot)


class ArenaAccount:
    """One worker's account of what it uses of the arena, the host's budget of shared memory.

    The caller must hold a lock while it calls a method. The constructor raises `OSError` if the
    agent is gone.
    """

    def __init__(self, spec: ArenaSpec) -> None:
        fd = _open_usage_table(spec.path)
        try:
            self._usage_by_slot = memoryview(mmap.mmap(fd, 0)).cast("Q")
        finally:
            os.close(fd)
        self._slot = spec.slot
        self._arena_bytes = spec.bytes
        self._usage_by_slot[spec.slot] = 0

    def has_room(self, size: int) -> bool:
        """Return whether the host's workers may hold `size` bytes more."""
        return sum(self._usage_by_slot) + size <= self._arena_bytes

    def charge(self, size: int) -> bool:
        """Add `size` bytes to this worker's usage. Return False if the arena has no room.

        Two workers that ask at the same moment may exceed the arena a little.
        """
        if not self.has_room(size):
            return False
        self._usage_by_slot[self._slot] += size
        return True

    def refund(self, size: int) -> None:
        """Subtract `size` bytes from this worker's usage."""
        # Do not go below zero, since the agent may have cleared the slot after the charge.
        self._usage_by_slot[self._slot] = max(0, self._usage_by_slot[self._slot] - size)


def compute_default_size() -> int:
    """Return how many bytes of shared memory a host may use if `--arena` is not given."""
    return read_memory_limit() // _MEMORY_TO_ARENA_RATIO


def read_memory_limit() -> int:
    """Return how much memory this host's processes may use, within their cgroups' limits."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([physical, *(limit.size for limit in cgroups.find_memory_limits())])


def _open_usage_table(path: str) -> int:
    """Open the agent's table of shared memory usage, through /proc or through its socket."""
    if path.startswith("/proc/"):
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_AGENT_ANSWER_TIMEOUT_S)
        connection.connect(path)
        fd = descriptors.receive(connection)
    if fd is None:
        raise ConnectionError("the agent did not send its table")
    return fd
