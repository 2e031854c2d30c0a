"""Memory for large buffers that come in."""

from __future__ import annotations

import mmap
from contextlib import suppress

from runtime.errors import WireError

_HUGE_BYTES = 2 * 1024 * 1024


def allocate(size: int) -> memoryview:
    """Writable memory. Large: pages that nobody has written to, since a bytearray's zeros are written first and
    small pages cost a fault each (together 5 times slower); small: from the heap, whose pages are warm."""
    if size < _HUGE_BYTES:
        return memoryview(bytearray(size))
    try:
        made = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except (OSError, OverflowError) as error:
        raise WireError("no memory", f"for a buffer of {size} bytes: {error}") from None
    with suppress(OSError):  # only advice, which a kernel without huge pages refuses
        made.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(made)
