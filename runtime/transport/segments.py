"""Maps segments of shared memory, writes buffers into them, and notices when they are unused.

A *segment* is a memfd that is mapped into this process. All views of one *use* of a segment refer
to one `SegmentUse` object. When the last view is gone, that object is collected and reports it.
`shared_memory` decides when segments are made, used again and freed.

A segment of 1 MiB or more that a receiver has mapped is put into huge pages when it is used again
(`MADV_COLLAPSE`, Linux 6.1), since those are mapped far faster. So a record of 1 MiB takes 2 MiB. A
segment for bytes from the network gets them at once, since several processes are about to map it.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys
from collections.abc import Callable
from functools import partial

from runtime.base import syscalls
from runtime.base.concurrency.freeing import SLOW_FREE_BYTES, free_off_loop
from runtime.transport.memory import (
    HUGE_PAGE_BYTES,
    allocate_pages,
    copy_into,
    make_no_memory_error,
)
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuBytes

_BUFFER_ALIGNMENT = 64
_PROT_READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE

# The `mmap` module of Python 3.12 does not define these constants.
_MAP_NORESERVE = 0x4000
_MAP_FIXED = 0x10
MADV_COLLAPSE = 25
_MAP_FAILED = ctypes.c_size_t(-1).value

# Call libc's `mmap` directly, since Python's would keep one more descriptor open for each mapping.
# Functions of a `PyDLL` hold the GIL, so use these two only for short work.
_libc = ctypes.PyDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_size_t
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
# This call releases the GIL, since the kernel may take long to compact memory.
_madvise = ctypes.CDLL(None, use_errno=True).madvise
_madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]
# This call releases the GIL too. Unmapping a large segment takes long, above all if that also frees
# its pages, as it does when no other mapping or descriptor is left.
_munmap_without_gil = ctypes.CDLL(None).munmap
_munmap_without_gil.argtypes = [ctypes.c_size_t, ctypes.c_size_t]


class SharedSegment:
    """A memfd that is mapped into this process.

    The segment owns `fd`, even if the constructor raises `OSError`. `on_unused` is called, on any
    thread, when nothing is left that was made of the view from `begin_use`.
    """

    __slots__ = (
        "address",
        "fd",
        "has_asked_for_huge_pages",
        "idle_since",
        "is_in_arena",
        "on_unused",
        "reusable",
        "size",
        "use_count",
        "was_mapped",
    )

    def __init__(
        self, fd: int, size: int, map_flags: int, on_unused: Callable[[SharedSegment], None]
    ) -> None:
        try:
            address = _map_aligned_to_huge_page(fd, size, map_flags | _MAP_NORESERVE)
        except OSError:
            free_off_loop(partial(os.close, fd), size)
            raise
        self.fd = fd
        """The descriptor, or -1 if it was closed to save descriptors."""
        self.size = size
        self.address = address
        self.on_unused = on_unused
        self.reusable = True
        """Whether the segment may be overwritten once it is unused."""
        self.is_in_arena = True
        """Whether its size counts towards the host's bound on shared memory."""
        self.idle_since = 0.0
        self.use_count = 0
        self.was_mapped = False
        """Whether a receiver has mapped it. Bytes that only leave the host need no huge pages."""
        self.has_asked_for_huge_pages = False

    def advise(self, offset: int, size: int, advice: int) -> bool:
        """Call `madvise` for a range, and return whether the kernel has taken the advice."""
        return not _madvise(self.address + offset, size, advice)

    def make_huge_page(self, offset: int) -> bool:
        """Have the kernel (6.1 or newer) put the bytes at `offset` into a huge page.

        Return whether it is worth asking for more. This takes about as long as the first copy did.
        Each receiver then maps and unmaps the page in a ninth of the time.
        """
        is_made = self.advise(offset, HUGE_PAGE_BYTES, MADV_COLLAPSE)
        # EAGAIN means that only this page has failed, so further pages are still worth trying.
        return is_made or ctypes.get_errno() == errno.EAGAIN

    def protect(self, access: int) -> None:
        """Allow only `access`, such as `mmap.PROT_READ`. Any other ends the process by SIGSEGV."""
        syscalls.call_libc(
            "mprotect", ctypes.c_size_t(self.address), ctypes.c_size_t(self.size), access
        )

    def hide_from_children(self) -> None:
        """Leave the mapping out of forked children, which must then neither use nor `close` it."""
        self.advise(0, self.size, mmap.MADV_DONTFORK)

    def discard_pages(self) -> None:
        """Give the memory back to the system. All processes that map it then read zeros."""
        self.advise(0, self.size, mmap.MADV_REMOVE)

    def begin_use(self) -> memoryview:
        """Return a view of the segment, which stays in use while that or a derived view exists."""
        use = SegmentUse.from_address(self.address)
        use.segment = self
        return memoryview(use).cast("B")[: self.size]

    def close(self) -> None:
        """Have `close_now` called, on another thread if it could stall an event loop."""
        free_off_loop(self.close_now, self.size)

    def close_now(self) -> None:
        """Unmap the segment and close its descriptor, on the calling thread."""
        if self.size < SLOW_FREE_BYTES:
            _libc.munmap(self.address, self.size)
        else:
            # Unmap a large segment in steps. While a `munmap` runs, no other thread of the process
            # can map memory.
            for offset in range(0, self.size, SLOW_FREE_BYTES):
                step_bytes = min(SLOW_FREE_BYTES, self.size - offset)
                _munmap_without_gil(self.address + offset, step_bytes)
        if self.fd >= 0:
            os.close(self.fd)


class SegmentUse(ctypes.Array[ctypes.c_char]):
    """The owner of all views from one `SharedSegment.begin_use`.

    It is collected with the last of them, which tells the segment that it is unused.
    """

    _type_ = ctypes.c_char
    # Declare a huge length, so that one ctypes type fits segments of every size. That is safe,
    # since each view is cut to the size of its segment.
    _length_ = 1 << 46
    segment: SharedSegment

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # Do nothing while Python exits. The globals of modules may be gone by then, and the exit
        # frees the memory anyway.
        if not is_finalizing():
            self.segment.on_unused(self.segment)


def find_segment_use(buffer: Buffer) -> SegmentUse | None:
    """Return the `SegmentUse` that owns `buffer`, or None if that is not in shared memory."""
    if type(buffer) is memoryview:
        owner = buffer.obj
        if type(owner) is SegmentUse:
            return owner
    return None


def compute_offset(buffer: Buffer, use: SegmentUse) -> int:
    """Return the byte offset of `buffer` within the shared memory `use.segment`."""
    buffer_address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    return buffer_address - use.segment.address


def align_size(size: int) -> int:
    """Round `size` up to the next offset at which a buffer may begin in a segment."""
    return -(-size // _BUFFER_ALIGNMENT) * _BUFFER_ALIGNMENT


class SegmentWriter:
    """Copies buffers into a segment of shared memory, one behind the other."""

    def __init__(self, segment: SharedSegment) -> None:
        segment.use_count += 1
        self._segment = segment
        self._view = segment.begin_use()
        self._offset = 0
        self._is_new = segment.use_count == 1
        self._makes_huge_pages = False
        self._huge_pages_end = 0
        # Ask for huge pages only if a receiver has mapped this segment before. They are not worth
        # their cost for a segment that is used only once.
        if segment.was_mapped:
            self._want_huge_pages()

    def _want_huge_pages(self) -> None:
        """Have this use ask for huge pages, unless an earlier one has."""
        segment = self._segment
        if not segment.has_asked_for_huge_pages and segment.size >= HUGE_PAGE_BYTES:
            segment.has_asked_for_huge_pages = True
            self._makes_huge_pages = True

    def begin_buffer(self, size: int) -> memoryview:
        """Return a view of the next buffer, which the following writes fill."""
        self._offset = align_size(self._offset)
        return self._view[self._offset : self._offset + size]

    def skip_buffer(self, size: int) -> memoryview:
        """Return a view of the next buffer, which the caller fills after `allocate_pages`."""
        self._want_huge_pages()
        view = self.begin_buffer(size)
        self._offset += size
        return view

    def allocate_pages(self, first: memoryview, last: memoryview) -> None:
        """Get the memory for the skipped bytes from `first` to `last`. Any thread may do so.

        Raises `WireError` if the system has none, where a write would raise a signal.
        """
        use = find_segment_use(first)
        assert use is not None
        start = compute_offset(first, use)
        end = compute_offset(last, use) + len(last)
        try:
            if self._makes_huge_pages:
                self._make_huge_pages(start, end)
            allocate_pages(self._segment.fd, start, end - start)
        except OSError as error:
            raise make_no_memory_error(end - start, error) from None

    def _make_huge_pages(self, start: int, end: int) -> None:
        """Ask for huge pages for the bytes from `start` to `end`. Raises `OSError`."""
        for offset in range(start - start % HUGE_PAGE_BYTES, end, HUGE_PAGE_BYTES):
            # Allocate one small page first, since the kernel cannot make a huge page from an empty
            # range.
            allocate_pages(self._segment.fd, offset, 1)
            self._segment.make_huge_page(offset)

    def write(self, data: Buffer | GpuBytes) -> bool:
        """Append `data`. Return False if the system has no memory for it."""
        end = self._offset + len(data)
        while self._makes_huge_pages and self._huge_pages_end < end:
            self._makes_huge_pages = self._segment.make_huge_page(self._huge_pages_end)
            self._huge_pages_end += HUGE_PAGE_BYTES
        if self._is_new:
            return self._write_to_file(data)
        copy_into(self._view[self._offset : end], data)
        self._offset = end
        return True

    def _write_to_file(self, data: Buffer | GpuBytes) -> bool:
        """Fill new pages through the descriptor. Return False if the system has no memory.

        This takes half the time of writing to the mapping, where a lack of memory is a signal.
        """
        pieces = data.read_pieces() if isinstance(data, GpuBytes) else [memoryview(data)]
        try:
            for piece in pieces:
                written = 0
                while written < len(piece):
                    count = os.pwrite(self._segment.fd, piece[written:], self._offset)
                    written += count
                    self._offset += count
        except OSError:
            self._segment.reusable = False
            return False
        return True


def _map_aligned_to_huge_page(fd: int, size: int, flags: int) -> int:
    """Map `fd`, and return the address. Raises `OSError`.

    A segment that may lie in huge pages is mapped at the start of one. Otherwise the kernel would
    map it in small pages.
    """
    if size < HUGE_PAGE_BYTES:
        return _call_mmap(None, size, _PROT_READ_WRITE, flags, fd)

    # Reserve one huge page more than is needed, and map the segment at the boundary within that.
    size += -size % mmap.PAGESIZE
    reserved_size = size + HUGE_PAGE_BYTES
    reserved_address = _call_mmap(None, reserved_size, 0, mmap.MAP_PRIVATE | mmap.MAP_ANON, -1)
    padding = -reserved_address % HUGE_PAGE_BYTES
    try:
        address = _call_mmap(
            reserved_address + padding, size, _PROT_READ_WRITE, flags | _MAP_FIXED, fd
        )
    except OSError:
        _libc.munmap(reserved_address, reserved_size)
        raise

    # Give back what is left of the reservation, on both sides.
    if padding:
        _libc.munmap(reserved_address, padding)
    _libc.munmap(address + size, HUGE_PAGE_BYTES - padding)
    return address


def _call_mmap(at_address: int | None, size: int, protection: int, flags: int, fd: int) -> int:
    address: int = _libc.mmap(at_address, size, protection, flags, fd, 0)
    if address == _MAP_FAILED:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return address
