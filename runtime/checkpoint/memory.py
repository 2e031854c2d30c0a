"""Allocate the shared memory for the copy of a state, and pin it if the state is on a GPU."""

from __future__ import annotations

import functools
import logging
import mmap
import os
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from runtime.base import syscalls
from runtime.checkpoint.memory_budget import reserve
from runtime.wire.pinned_memory import pin_memory, unpin_memory

if TYPE_CHECKING:
    from runtime.checkpoint.snapshot import Snapshot

log = logging.getLogger(__name__)


class StagingMemory:
    """A file in memory (`fd`) with its mapping (`view`).

    The constructor raises `OSError` if the host has too little memory.
    """

    def __init__(self, size: int, local_ranks: int = 1) -> None:
        self.fd = syscalls.memfd_create("checkpoint")
        close = weakref.finalize(self, os.close, self.fd)
        close.atexit = False
        try:
            reserve(self.fd, size, local_ranks)
        except BaseException:
            # The error's traceback holds this object, and other ranks may need the pages.
            close()
            raise
        self.view = memoryview(mmap.mmap(self.fd, size))
        self._has_pages = False
        self._has_tried_to_pin = False
        self._is_pinned = False

    def fill(self, snapshot: Snapshot) -> None:
        """Copy a snapshot of the state into this memory, and return when the copy is complete."""
        if snapshot.gpus and not self._has_tried_to_pin:
            self._has_tried_to_pin = True
            self._pin_memory(snapshot.gpus[0])
        new_file = None if self._has_pages else self.fd
        snapshot.copy_into(self.view, new_file, pinned=self._is_pinned)

    def map_pages(self) -> None:
        """Map what the first save has written, so that the next copy meets no page fault."""
        if not self._has_pages:
            with suppress(OSError):
                self.view = memoryview(mmap.mmap(self.fd, 0, mmap.MAP_SHARED | mmap.MAP_POPULATE))
        self._has_pages = True

    def _pin_memory(self, device: Any) -> None:
        """Pin the memory so that GPUs copy to it directly, or warn if that fails."""
        try:
            pin_memory(self.view, device)
        except RuntimeError as error:
            _warn_of_pageable_memory(str(error))
            return
        self._is_pinned = True
        # Pinning has made the pages, and `map_pages` must not replace this mapping.
        self._has_pages = True
        # The finalizer holds the view, so the memory is unregistered before it is unmapped.
        # At exit CUDA may be gone already, and the kernel frees everything.
        weakref.finalize(self, _unregister_from_cuda, self.view, device, os.getpid()).atexit = False


def _unregister_from_cuda(view: memoryview, device: Any, owner_pid: int) -> None:
    # The child of a fork must not call CUDA, and the registration is its parent's.
    if os.getpid() == owner_pid:
        unpin_memory(view, device)


@functools.cache  # A state that grows would repeat the warning with every save.
def _warn_of_pageable_memory(reason: str) -> None:
    log.warning(
        "cannot pin the memory for checkpoints (%s), so saves copy from the GPU more slowly. "
        "Check the host's free memory and `ulimit -l`",
        reason,
    )
