"""Memory for large buffers that come in."""

from __future__ import annotations

import mmap
from contextlib import suppress

from runtime.errors import WireError

NO_MEMORY = "no memory"
"""The reason of a `WireError` for a message that this process has no room for."""

_HUGE_BYTES = 2 * 1024 * 1024


def lack_of_memory(size: int, error: Exception) -> WireError:
    """Make the error for `size` bytes that cannot be received."""
    return WireError(
        NO_MEMORY,
        f"to receive {size} bytes ({error}): free some memory, or raise the container's limit, "
        "`ulimit -v` or vm.max_map_count",
    )


def allocate(size: int) -> memoryview:
    """Writable memory. Large: pages that nobody has written to, since a bytearray's zeros are written first and
    small pages cost a fault each (together 5 times slower); small: from the heap, whose pages are warm."""
    if size < _HUGE_BYTES:
        return memoryview(bytearray(size))
    try:
        made = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except (OSError, OverflowError) as error:
        raise lack_of_memory(size, error) from None
    with suppress(OSError):  # only advice, which a kernel without huge pages refuses
        made.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(made)
