"""Large buffers between the processes of a host: copied once, into memory whose file descriptor goes to the receiver.

`Pool.stage` copies the large buffers of a record into one memfd. A link passes the descriptor on, and keeps the memory
in use until its receiver has said that it needs it no longer (see `local_link`). Then it is used again: new pages cost
many times a copy into warm ones. Memory of a receiver that died first is closed instead, and the kernel frees what nobody has.

`receive` maps such a descriptor privately: whoever has the buffers may write to them, and nobody else sees it. A child
that is forked meanwhile still reads the sender's pages. So the sender is told that what was held at a fork may not be used again.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from functools import partial

from runtime import syscalls
from runtime.transport.allowance import Allowance, AllowanceSpec
from runtime.transport.memory import allocate, lack_of_memory
from runtime.wire.frames import Buffer

logger = logging.getLogger(__name__)

LEAST_BYTES = 128 * 1024
"""Smaller buffers are quicker through the socket."""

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


class Memory:
    """A memfd that is mapped here. `unused(memory)` is called, on any thread, when nothing that was made of `show()` is
    left. `again`: it may be used for something else then."""

    __slots__ = ("address", "again", "fd", "idle_since", "size", "unused", "uses")

    def __init__(self, fd: int, size: int, how: int, unused: Callable[[Memory], None]) -> None:
        """`fd` is ours from here on. Raises `OSError`."""
        try:
            address = _map(fd, size, how | _NO_RESERVE)
        except OSError:
            os.close(fd)
            raise
        self.fd, self.size, self.address = fd, size, address
        self.unused, self.again, self.idle_since, self.uses = unused, True, 0.0, 0

    def make_huge(self) -> None:
        """Have the kernel (6.1 or newer) put it into huge pages, as far as it has some. That takes about as long as the
        first copy did; each receiver then maps and unmaps it in a ninth of the time."""
        for at in range(self.address, self.address + self.size, _HUGE_BYTES):
            if _madvise(at, _HUGE_BYTES, _COLLAPSE) and ctypes.get_errno() != errno.EAGAIN:
                break  # EAGAIN is about this piece alone

    def show(self) -> memoryview:
        """Its bytes. What is made of them keeps it in use."""
        shown = Shown.from_address(self.address)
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


class Shown(ctypes.Array[ctypes.c_char]):
    """What the views of one use of a `Memory` have in common. It is as long as they are."""

    _type_ = ctypes.c_char
    _length_ = 1 << 46  # more than any memory has: nothing behind its end is ever looked at
    memory: Memory

    def __del__(self) -> None:
        self.memory.unused(self.memory)


def shown_by(buffer: Buffer) -> Shown | None:
    """The use of shared memory that these bytes lie in, if any."""
    found = buffer.obj if type(buffer) is memoryview else None
    return found if type(found) is Shown else None


def offset_of(buffer: Buffer, shown: Shown) -> int:
    """Where the bytes of `buffer` begin in the memory that shows them."""
    address: int = shown.memory.address
    return int(ctypes.addressof(ctypes.c_char.from_buffer(buffer))) - address


# sending


class Pool:
    """The memory that this process shares with others of its host. `stage` is for any thread."""

    def __init__(self, allowance: Allowance) -> None:
        self._allowance = allowance
        self._lock = threading.Lock()
        self._free: list[Memory] = []
        self._returned: deque[Memory] = deque()
        """Not in use any more, and not yet in `_free`."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._watched = False
        """Somebody will look for memory that is idle."""
        _pools.add(self)

    @classmethod
    def of(cls, spec: tuple[str, int, int] | None) -> Pool | None:
        """Within what the agent allows; None where it allows nothing, or is gone."""
        if spec is None:
            return None
        try:
            return cls(Allowance(AllowanceSpec(*spec)))
        except OSError as error:
            logger.debug("no shared memory: %s", error)
            return None

    def stage(self, buffers: Sequence[Buffer]) -> list[Buffer]:
        """Copies of `buffers`: the large ones in shared memory if there is room, else in the process's own."""
        views = [memoryview(buffer).cast("B") if len(buffer) else b"" for buffer in buffers]
        sizes = [len(view) if len(view) >= LEAST_BYTES else 0 for view in views]
        total = sum(map(_aligned, sizes))
        memory = self._take(total) if total else None
        if memory is None:
            return [bytes(view) for view in views]
        shown, at = memory.show(), 0
        memory.uses += 1
        if memory.uses == 2 and memory.size >= _HUGE_BYTES:  # what is used once is not worth it
            memory.make_huge()
        staged: list[Buffer] = []
        for view, size in zip(views, sizes, strict=True):
            if not size:
                staged.append(bytes(view))
            elif _copy(memory, shown, view, at):
                staged.append(shown[at : at + size])
                at += _aligned(size)
            else:  # the system has no memory for it
                memory.again = False
                return [bytes(view) for view in views]
        return staged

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

    def _take(self, size: int) -> Memory | None:
        # In steps, so that somewhat different sizes can use the same memory: an eighth, or whole huge pages.
        step = max(1 << size.bit_length() - 4, _HUGE_BYTES if 2 * size >= _HUGE_BYTES else 1 << 16)
        size = -(-size // step) * step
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
            fd = syscalls.memfd_create("runtime")
            if fd >= _most_descriptors():
                os.close(fd)
                raise OSError(errno.EMFILE, "the rest is for others")
            os.ftruncate(fd, size)
            return Memory(fd, size, mmap.MAP_SHARED, self._unused)
        except OSError:  # no descriptor is left, or no memory
            self._allowance.give_back(size)
            return None

    def _wait_until_unlocked(self) -> bool:
        """Wait briefly for the lock to be free, and return whether it was."""
        give_up = time.monotonic() + _LOCK_PATIENCE_S
        while self._lock.locked():
            if time.monotonic() > give_up:
                return False
            time.sleep(0.001)
        return True

    def _unused(self, memory: Memory) -> None:
        """Wherever the collector runs, under our own lock, too."""
        memory.idle_since = time.monotonic()
        self._returned.append(memory)
        if self._loop is not None and not self._watched:
            self._watched = True
            self._look_later(self._loop)

    def _look_later(self, loop: asyncio.AbstractEventLoop) -> None:
        with contextlib.suppress(RuntimeError):  # it is closed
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
            self._allowance.give_back(memory.size)
        return bool(self._free)

    def _forked(self) -> None:
        """In a child: all of it is the parent's."""
        self._lock, self._closed, self._free = threading.Lock(), True, []
        self._returned = deque(maxlen=0)


def _copy(memory: Memory, shown: memoryview, view: Buffer, at: int) -> bool:
    """False: there is no memory."""
    if memory.idle_since:
        for start in range(0, len(view), _PIECE_BYTES):  # other threads run in between
            piece = view[start : start + _PIECE_BYTES]
            shown[at + start : at + start + len(piece)] = piece
        return True
    try:  # new pages: to write to the file takes half of the time, and a lack of memory is no signal
        while view:
            written = os.pwrite(memory.fd, view, at)
            view, at = view[written:], at + written
    except OSError:
        return False
    return True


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
        memory = Memory(fd, size, mmap.MAP_PRIVATE, partial(_release, os.getpid(), released))
    except OSError as error:
        raise lack_of_memory(size, error) from None
    if fd >= _most_descriptors():
        os.close(fd)  # mapped is enough to read it; it is copied if it is sent on
        memory.fd = -1
    _received[memory.address] = memory
    return memory.show()


def _release(pid: int, released: Callable[[bool], object], memory: Memory) -> None:
    if os.getpid() == pid:
        del _received[memory.address]
        memory.close()
        released(memory.again)


def _most_descriptors() -> int:
    """The system gives the lowest number that is free: a higher one says that more than half are in use."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2


_pools = weakref.WeakSet[Pool]()
_received: dict[int, Memory] = {}


def _before_fork() -> None:
    for memory in _received.copy().values():
        memory.again = False


def _after_fork() -> None:
    for pool in _pools:
        pool._forked()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
