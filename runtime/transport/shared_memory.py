"""Large buffers between the processes of a host: copied once, into memory whose file descriptor goes to the receiver.

`SharedMemoryPool.stage` copies the large buffers of a record into one memfd. A link passes the descriptor on, and keeps the memory
in use until its receiver has said that it needs it no longer (see `local_link`). Then it is used again: new pages cost
many times a copy into warm ones. Memory of a receiver that died first is closed instead, and the kernel frees what nobody has.

`receive` maps such a descriptor privately: whoever has the buffers may write to them, and nobody else sees it. A child
that is forked meanwhile still reads the sender's pages. So the sender is told that what was held at a fork may not be used again.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import logging
import mmap
import os
import resource
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial

from runtime.base import limits, syscalls
from runtime.errors import WireError
from runtime.transport.arena import ArenaAccount, ArenaSpec
from runtime.transport.memory import allocate, lack_of_memory
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuBytes

logger = logging.getLogger(__name__)

MIN_SHARED_BYTES = 128 * 1024
"""Smaller buffers are quicker through the socket."""

_LEAST_BROADCAST_BYTES = 4096
"""In a broadcast, buffers from that size on share the memory of the large ones."""
_MOST_MAPPINGS = 16_384
"""Of received memory; what comes after that is copied. A process may have 65,530 (`vm.max_map_count`)."""
_LOCK_PATIENCE_S = 0.05
_IDLE_S = 5.0
"""Memory that nobody has used for so long goes back to the system."""
_ALIGNED = 64
_PIECE_BYTES = 1024 * 1024
_READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE
_NO_RESERVE, _FIXED, _COLLAPSE = 0x4000, 0x10, 25  # `mmap` has no names for them
_HUGE_BYTES = 2 * 1024 * 1024
"""A huge page."""

# Python's own `mmap` would keep one more descriptor for each mapping. These keep the interpreter lock: they are short.
_libc = ctypes.PyDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_size_t
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
# This one gives the lock up: the kernel may have to compact memory.
_madvise = ctypes.CDLL(None, use_errno=True).madvise
_madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]
_FAILED = ctypes.c_size_t(-1).value


class SharedSegment:
    """A memfd that is mapped here. `unused(memory)` is called, on any thread, when nothing that was made of `show()` is
    left. `again`: it may be used for something else then."""

    __slots__ = ("address", "again", "counts", "fd", "idle_since", "size", "unused", "uses")

    def __init__(
        self, fd: int, size: int, how: int, unused: Callable[[SharedSegment], None]
    ) -> None:
        """`fd` is ours from here on. Raises `OSError`."""
        try:
            address = _map(fd, size, how | _NO_RESERVE)
        except OSError:
            os.close(fd)
            raise
        self.fd = fd
        self.size = size
        self.address = address
        self.unused = unused
        self.again = True
        self.counts = True
        """Whether it is taken from the host's allowance."""
        self.idle_since = 0.0
        self.uses = 0

    def make_huge(self, offset: int) -> bool:
        """Have the kernel (6.1 or newer) put the bytes at `offset` into a huge page.

        Return whether it is worth asking for more. That takes about as long as the first copy did;
        each receiver then maps and unmaps the page in a ninth of the time.
        """
        failed = _madvise(self.address + offset, _HUGE_BYTES, _COLLAPSE)
        return not failed or ctypes.get_errno() == errno.EAGAIN  # which is about this page alone

    def show(self) -> memoryview:
        """Its bytes. What is made of them keeps it in use."""
        shown = SegmentUse.from_address(self.address)
        shown.memory = self
        return memoryview(shown).cast("B")[: self.size]

    def close(self) -> None:
        _libc.munmap(self.address, self.size)
        if self.fd >= 0:
            os.close(self.fd)


def _map(fd: int, size: int, flags: int) -> int:
    """What may lie in huge pages is mapped where one begins: else it is mapped page by page. Raises `OSError`."""
    if not size or size % _HUGE_BYTES:
        return _mmap(None, size, _READ_WRITE, flags, fd)
    room = _mmap(None, size + _HUGE_BYTES, 0, mmap.MAP_PRIVATE | mmap.MAP_ANON, -1)
    before = -room % _HUGE_BYTES
    try:
        address = _mmap(room + before, size, _READ_WRITE, flags | _FIXED, fd)
    except OSError:
        _libc.munmap(room, size + _HUGE_BYTES)
        raise
    if before:
        _libc.munmap(room, before)
    _libc.munmap(address + size, _HUGE_BYTES - before)
    return address


def _mmap(at: int | None, size: int, access: int, flags: int, fd: int) -> int:
    address: int = _libc.mmap(at, size, access, flags, fd, 0)
    if address == _FAILED:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return address


class SegmentUse(ctypes.Array[ctypes.c_char]):
    """What the views of one use of a `SharedSegment` have in common. It is as long as they are."""

    _type_ = ctypes.c_char
    _length_ = 1 << 46  # more than any memory has: nothing behind its end is ever looked at
    memory: SharedSegment

    def __del__(self) -> None:
        self.memory.unused(self.memory)


def find_segment_use(buffer: Buffer) -> SegmentUse | None:
    """The use of shared memory that these bytes lie in, if any."""
    found = buffer.obj if type(buffer) is memoryview else None
    return found if type(found) is SegmentUse else None


def offset_of(buffer: Buffer, shown: SegmentUse) -> int:
    """Where the bytes of `buffer` begin in the memory that shows them."""
    address: int = shown.memory.address
    return int(ctypes.addressof(ctypes.c_char.from_buffer(buffer))) - address


# sending


class SegmentWriter:
    """One use of a `SharedSegment`, which is filled with buffers from front to back."""

    def __init__(self, memory: SharedSegment) -> None:
        memory.uses += 1
        self._memory = memory
        self._shown = memory.show()
        self._at = 0
        self._is_new = memory.uses == 1
        # Huge pages are not worth it for what is used once.
        self._makes_huge = memory.uses == 2 and memory.size >= _HUGE_BYTES
        self._huge_until = 0

    def begin_buffer(self, size: int) -> memoryview:
        """Return the place of the next buffer, which the following writes fill."""
        self._at = _aligned(self._at)
        return self._shown[self._at : self._at + size]

    def write(self, data: Buffer | GpuBytes) -> bool:
        """Append `data`. Return False if the system has no memory for it."""
        end = self._at + len(data)
        while self._makes_huge and self._huge_until < end:
            self._makes_huge = self._memory.make_huge(self._huge_until)
            self._huge_until += _HUGE_BYTES
        if self._is_new:
            return self._write_to_file(data)
        target = self._shown[self._at : end]
        if isinstance(data, GpuBytes):
            data.copy_into(target)
        else:
            source = memoryview(data)
            for start in range(0, len(source), _PIECE_BYTES):  # other threads run in between
                target[start : start + _PIECE_BYTES] = source[start : start + _PIECE_BYTES]
        self._at = end
        return True

    def _write_to_file(self, data: Buffer | GpuBytes) -> bool:
        """Fill new pages. This way takes half of the time, and a lack of memory is no signal."""
        pieces = data.read_pieces() if isinstance(data, GpuBytes) else [memoryview(data)]
        try:
            for piece in pieces:
                end = self._at + len(piece)
                while self._at < end:
                    rest = piece[self._at - end :]
                    self._at += os.pwrite(self._memory.fd, rest, self._at)
        except OSError:
            self._memory.again = False
            return False
        return True


class SharedMemoryPool:
    """The memory that this process shares with others of its host. `stage` is for any thread."""

    def __init__(self, allowance: ArenaAccount) -> None:
        self._allowance = allowance
        self._lock = threading.Lock()
        self._free: list[SharedSegment] = []
        self._returned: deque[SharedSegment] = deque()
        """Not in use any more, and not yet in `_free`."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._watched = False
        """Somebody will look for memory that is idle."""
        _pools.add(self)

    @classmethod
    def from_spec(cls, spec: tuple[str, int, int] | None) -> SharedMemoryPool | None:
        """Within what the agent allows; None where it allows nothing, or is gone."""
        if spec is None:
            return None
        try:
            return cls(ArenaAccount(ArenaSpec(*spec)))
        except OSError as error:
            logger.debug("no shared memory: %s", error)
            return None

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> list[Buffer]:
        """Copy `buffers`, the large ones into shared memory. See `Transport.stage`."""
        sources = [_as_bytes(buffer) for buffer in buffers]
        least = _LEAST_BROADCAST_BYTES if broadcast else MIN_SHARED_BYTES
        sizes = [len(source) for source in sources if len(source) >= least]
        block = self.reserve(sizes, broadcast) if sum(sizes) >= MIN_SHARED_BYTES else None
        if block is None:
            return [bytes(source) for source in sources]
        staged: list[Buffer] = []
        for source in sources:
            if len(source) < least:
                staged.append(bytes(source))
                continue
            staged.append(block.begin_buffer(len(source)))
            if not block.write(source):
                return [bytes(source) for source in sources]
        return staged

    def reserve(self, sizes: Sequence[int], broadcast: bool = False) -> SegmentWriter | None:
        """Return room for buffers of these sizes, or None. A `broadcast` may exceed the bound."""
        size = _round_up(sum(map(_aligned, sizes)))
        memory = self._take(size)
        if memory is None and broadcast and not self._closed:
            memory = self._take_beyond_allowance(size)
        return None if memory is None else SegmentWriter(memory)

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give idle memory back to the system, from now on, by threads of `loop`."""
        self._loop = loop

    def tidy(self, idle_s: float) -> bool:
        """Give back what nobody has used for `idle_s`. Whether there is more that is not in use."""
        with self._lock:
            return self._tidy(idle_s)

    def close(self) -> None:
        """No more shared memory; what is in use stays until it is not."""
        self._closed = True
        self.tidy(0.0)

    def _take(self, size: int) -> SharedSegment | None:
        # A signal handler that sends may have interrupted the very thread that holds the lock.
        if not self._wait_until_unlocked():
            return None
        with self._lock:
            self._tidy(_IDLE_S)
            fitting = [memory for memory in self._free if size <= memory.size <= 2 * size]
            if fitting:
                memory = min(fitting, key=lambda m: (m.size, -m.idle_since))  # the warmest
                self._free.remove(memory)
                return memory
            if self._closed or not self._allowance.take(size):
                if self._closed or not self._free:
                    return None
                self._tidy(0.0)
                if not self._allowance.take(size):
                    return None
        try:
            return self._create(size, _most_descriptors())
        except OSError:  # no descriptor is left, or no memory
            self._allowance.give_back(size)
            return None

    def _take_beyond_allowance(self, size: int) -> SharedSegment | None:
        """Make memory for one use. It is always less than a copy in each receiver would be."""
        try:
            memory = self._create(size, 2 * _most_descriptors())
        except OSError as error:
            _warn_once(
                "a broadcast gets no shared memory, so each worker gets a copy of its own: "
                + limits.explain(error)
            )
            return None
        memory.counts = False
        memory.again = False
        if not self._allowance.has_room(size):
            _warn_once(
                "a broadcast takes shared memory beyond --arena, since each worker would otherwise "
                "get a copy. Broadcasts are quicker if --arena has room for two versions of the "
                "weights"
            )
        return memory

    def _create(self, size: int, descriptor_limit: int) -> SharedSegment:
        """Make new memory with a descriptor below `descriptor_limit`. Raises `OSError`."""
        fd = syscalls.memfd_create("runtime")
        try:
            if fd >= descriptor_limit:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            os.ftruncate(fd, size)
        except OSError:
            os.close(fd)
            raise
        return SharedSegment(fd, size, mmap.MAP_SHARED, self._unused)

    def _wait_until_unlocked(self) -> bool:
        """Wait briefly for the lock to be free, and return whether it was."""
        give_up = time.monotonic() + _LOCK_PATIENCE_S
        while self._lock.locked():
            if time.monotonic() > give_up:
                return False
            time.sleep(0.001)
        return True

    def _unused(self, memory: SharedSegment) -> None:
        """Wherever the collector runs, under our own lock, too."""
        memory.idle_since = time.monotonic()
        self._returned.append(memory)
        if self._loop is not None and not self._watched:
            self._watched = True
            self._look_later(self._loop)

    def _look_later(self, loop: asyncio.AbstractEventLoop) -> None:
        with suppress(RuntimeError):  # it is closed
            loop.call_soon_threadsafe(loop.call_later, _IDLE_S, self._look, loop)

    def _look(self, loop: asyncio.AbstractEventLoop) -> None:
        def look() -> None:  # on a thread: the system takes a while for many gigabytes
            self._watched = False
            if self.tidy(_IDLE_S):
                self._watched = True
                self._look_later(loop)

        loop.run_in_executor(None, look)

    def _tidy(self, idle_s: float) -> bool:
        now = time.monotonic()
        while self._returned:
            self._free.append(self._returned.popleft())
        for memory in [m for m in self._free if not m.again or now - m.idle_since >= idle_s]:
            self._free.remove(memory)
            memory.close()
            if memory.counts:
                self._allowance.give_back(memory.size)
        return bool(self._free)

    def _forked(self) -> None:
        """In a child: all of it is the parent's."""
        self._lock, self._closed, self._free = threading.Lock(), True, []
        self._returned = deque(maxlen=0)


@cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def _as_bytes(buffer: Buffer | GpuBytes) -> Buffer | GpuBytes:
    """Return `buffer` in a form whose length is its size in bytes."""
    if isinstance(buffer, GpuBytes):
        return buffer
    return memoryview(buffer).cast("B") if len(buffer) else b""


def _round_up(size: int) -> int:
    """Round up to an eighth, or to huge pages, so that similar sizes can use the same memory."""
    least_step = _HUGE_BYTES if 2 * size >= _HUGE_BYTES else 1 << 16
    step = max((1 << size.bit_length()) >> 4, least_step)
    return -(-size // step) * step


def _aligned(size: int) -> int:
    return -(-size // _ALIGNED) * _ALIGNED


# receiving


def receive(fd: int, released: Callable[[bool], object]) -> memoryview:
    """The bytes that came with a descriptor, which is ours from here on: a private view that may be written to.
    `released(again)` is called, on any thread, when nothing that was made of it is left; `again`: the sender may use
    the memory again. Raises `WireError`."""
    size = os.fstat(fd).st_size
    if len(_received) >= _MOST_MAPPINGS:
        data, at = allocate(size), 0
        while at < size:
            at += os.preadv(fd, [data[at:]], at)
        os.close(fd)
        released(True)
        return data
    try:
        memory = SharedSegment(fd, size, mmap.MAP_PRIVATE, partial(_release, os.getpid(), released))
    except OSError as error:
        raise lack_of_memory(size, error) from None
    if fd >= _most_descriptors():
        os.close(fd)  # mapped is enough to read it; it is copied if it is sent on
        memory.fd = -1
    _received[memory.address] = memory
    return memory.show()


def copy_privately(buffers: Sequence[Buffer]) -> list[Buffer]:
    """Return writable copies of `buffers`. Those in shared memory are mapped, as by a receiver."""
    mappings: dict[SharedSegment, memoryview] = {}
    copies: list[Buffer] = []
    for buffer in buffers:
        shown = find_segment_use(buffer)
        if shown is not None and shown.memory not in mappings:
            with suppress(OSError, WireError):  # then it is copied
                fd = os.dup(shown.memory.fd)
                mappings[shown.memory] = receive(fd, partial(_give_back, [shown]))
        if shown is None or shown.memory not in mappings:
            copies.append(bytearray(buffer))
            continue
        offset = offset_of(buffer, shown)
        copies.append(mappings[shown.memory][offset : offset + len(buffer)])
    return copies


def _give_back(held: list[SegmentUse], again: bool) -> None:
    """Let go of the memory that this process has lent to itself."""
    shown = held.pop()
    if not again:
        shown.memory.again = False


def _release(pid: int, released: Callable[[bool], object], memory: SharedSegment) -> None:
    if os.getpid() == pid:
        del _received[memory.address]
        memory.close()
        released(memory.again)


def _most_descriptors() -> int:
    """The system gives the lowest number that is free: a higher one says that more than half are in use."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2


_pools = weakref.WeakSet[SharedMemoryPool]()
_received: dict[int, SharedSegment] = {}


def _before_fork() -> None:
    for memory in _received.copy().values():
        memory.again = False


def _after_fork() -> None:
    for pool in _pools:
        pool._forked()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
