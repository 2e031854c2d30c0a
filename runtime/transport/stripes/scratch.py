"""Lends the stripes of a process the memory in which they encrypt and decrypt a piece.

An idle stripe has none, so the memory of a process does not grow with the number of its peers.
It is mapped, since glibc would keep what a thread has freed in a heap for that thread.
"""

from __future__ import annotations

import mmap
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from runtime.transport.memory import make_no_memory_error

TAG_BYTES = 16
"""How much longer a piece is once it is encrypted."""

_CIPHERTEXT_SHIFT_BYTES = 2048
"""Large buffers begin at a page. If the ciphertext does too, a transfer takes 3 % more CPU time."""
_MAX_IDLE_COUNT = 16
"""Four transfers at a time find their memory ready. Further ones pay for new pages."""


class StripeScratch(NamedTuple):
    """The room for one piece. Only a piece of several slices needs `plaintext`."""

    plaintext: memoryview
    ciphertext: memoryview


class ScratchPool:
    """The scratch memory that no stripe is using. Any thread may borrow some."""

    def __init__(self, piece_bytes: int) -> None:
        self._piece_bytes = piece_bytes
        self._idle: deque[StripeScratch] = deque(maxlen=_MAX_IDLE_COUNT)

    @contextmanager
    def borrow(self) -> Iterator[StripeScratch]:
        """Lend the memory that was used last, or new memory. Raises `WireError`."""
        try:
            scratch = self._idle.pop()
        except IndexError:
            scratch = self._allocate()
        yield scratch
        self._idle.append(scratch)

    def _allocate(self) -> StripeScratch:
        ciphertext_start = self._piece_bytes + _CIPHERTEXT_SHIFT_BYTES
        size = ciphertext_start + self._piece_bytes + TAG_BYTES
        try:
            memory = memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        except OSError as error:
            raise make_no_memory_error(size, error) from None
        return StripeScratch(memory[: self._piece_bytes], memory[ciphertext_start:])
