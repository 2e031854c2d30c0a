"""Allocate and map the files in memory that hold a whole model, or a rank's shard of one."""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch

from runtime.base import syscalls
from runtime.base.concurrency.freeing import free_off_loop
from runtime.base.text.phrases import format_size
from runtime.calls.identity import count_local_ranks
from runtime.errors import ResourceInsufficientError
from runtime.transport import huge_pages, staging
from runtime.transport.segments import SharedSegment, align_size, find_segment_use


class PinnedBlock:
    """The pinned memory of an `Offloader`. torch would round each size up to a power of two."""

    def __init__(self) -> None:
        self._memory = memoryview(b"")
        self._release: Callable[[], object] = lambda: None
        self._storages = weakref.WeakKeyDictionary[torch.UntypedStorage, range]()
        """The storages that some tensor still uses, with their offsets in the block."""

    def allocate_like(
        self, originals: Sequence[torch.UntypedStorage]
    ) -> list[torch.UntypedStorage]:
        """Return a storage in the block for each of these storages on GPUs."""
        size = sum(align_size(original.nbytes()) for original in originals)
        # Take a new block if the program has kept a tensor of the old one, which must not change.
        if size > len(self._memory) or (size and self._storages):
            self._renew(size, originals[0].device)

        storages = []
        offset = 0
        for original in originals:
            # Make separate storages, or `torch.save` would write the whole block with each tensor.
            storage = torch.empty(0, device="cpu").untyped_storage()
            if original.nbytes():
                part = self._memory[offset : offset + original.nbytes()]
                storage = torch.frombuffer(part, dtype=torch.uint8).untyped_storage()
                self._storages[storage] = range(offset, offset + original.nbytes())
            storages.append(storage)
            offset += align_size(original.nbytes())
        return storages

    def _renew(self, size: int, device: torch.device) -> None:
        # Free the old block first, so that the host never needs room for both.
        self._release()
        self._memory = memoryview(b"")
        self._storages.clear()
        segment = allocate_segment(
            "runtime-offload", size, content="the offloaded model", remedy="use more hosts"
        )
        close_descriptor(segment)
        self._memory = segment.begin_use()
        pin = staging.MemoryPin("an offloaded model")
        pin.try_once(self._memory, device)
        discard = partial(_discard_pages, os.getpid(), self._memory)
        release = weakref.finalize(self, _release_block, pin, self._storages, size, discard)
        release.atexit = False
        self._release = release


def _release_block(
    pin: staging.MemoryPin,
    kept: Mapping[torch.UntypedStorage, range],
    size: int,
    discard: Callable[[int, int], None],
) -> None:
    """Free a block around the storages that the program keeps, and each of those when it goes."""
    pin.release()
    if not kept:
        return  # The block is unmapped with its last view.
    gap_start = 0
    for storage, offsets in list(kept.items()):
        discard(gap_start, offsets.start)
        weakref.finalize(storage, discard, offsets.start, offsets.stop).atexit = False
        gap_start = offsets.stop
    discard(gap_start, size)


def _discard_pages(owner_pid: int, block: memoryview, start: int, stop: int) -> None:
    """Free the whole pages between two offsets of a block."""
    use = find_segment_use(block)  # The block stays mapped while this object is referenced.
    assert use is not None
    start += -start % mmap.PAGESIZE
    size = stop - stop % mmap.PAGESIZE - start
    # Do nothing in a forked child, which may have mapped something else at that address.
    if size > 0 and os.getpid() == owner_pid:
        free_off_loop(lambda: use.segment.advise(start, size, mmap.MADV_REMOVE), size)


def allocate_segment(
    name: str, size: int, *, content: str, remedy: str, is_optional: bool = False
) -> SharedSegment:
    """Map a new file with all its pages, or raise `ResourceInsufficientError`.

    The error says that the memory is for `content`, and recommends `remedy`. The caller has checked
    the free memory for a file that `is_optional`, so no other copy has to give way to that file.
    """
    segment = None
    try:
        segment = map_file(syscalls.memfd_create(name), size)
        if is_optional:
            os.ftruncate(segment.fd, size)
        else:
            staging.reserve(segment.fd, size, count_local_ranks(), content=content, remedy=remedy)
        huge_pages.prefault(segment)
    except BaseException as error:
        if segment is not None:
            segment.close_now()
        if not isinstance(error, OSError):
            raise
        raise ResourceInsufficientError(
            f"cannot take {format_size(size)} of shared memory for {content}: {error}"
        ) from None
    return segment


def map_file(descriptor: int, size: int) -> SharedSegment:
    """Map a file until the last view of it is gone. The segment takes the descriptor over."""
    segment = SharedSegment(descriptor, size, mmap.MAP_SHARED, partial(_unmap, os.getpid()))
    segment.hide_from_children()
    return segment


def _unmap(owner_pid: int, segment: SharedSegment) -> None:
    # Unmap only in the process that made the mapping. A forked child may have mapped something else
    # at that address.
    if os.getpid() == owner_pid:
        segment.close()


def close_descriptor(segment: SharedSegment) -> None:
    """Close a segment's descriptor, and keep its mapping. A second call does nothing."""
    descriptor = segment.fd
    segment.fd = -1
    if descriptor >= 0:
        os.close(descriptor)
