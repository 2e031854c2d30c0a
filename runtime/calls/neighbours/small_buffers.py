"""Copy the small tensors of a shared value out of its shared memory, before a program gets them.

A value from another host lies in one segment, which is freed only as a whole. So a program that
keeps the rewards of each batch would otherwise keep all the pixels too.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from runtime.transport.memory import HUGE_PAGE_BYTES
from runtime.transport.shared_memory import MIN_SHARED_BYTES, find_segment_use
from runtime.wire.frames import Buffer

_MIN_MAPPED_VALUE_BYTES = 2 * HUGE_PAGE_BYTES
"""A smaller value is copied whole, since the huge pages of its segment may take twice its size."""
_MAX_COPIED_FRACTION = 1 / 8
"""How much of a larger value a reader copies at most, besides buffers too small to be shared."""


def copy_small_buffers(buffers: Sequence[Buffer]) -> list[Buffer]:
    """Return `buffers`, with copies in place of the small ones that lie in shared memory."""
    size_limit = _find_size_limit([len(buffer) for buffer in buffers])
    result: list[Buffer] = []
    for buffer in buffers:
        is_copied = len(buffer) < size_limit and find_segment_use(buffer) is not None
        result.append(bytearray(buffer) if is_copied else buffer)
    return result


def _find_size_limit(sizes: Sequence[int]) -> float:
    """Return the size from which the buffers of a value stay in shared memory."""
    value_bytes = sum(sizes)
    if value_bytes < _MIN_MAPPED_VALUE_BYTES:
        return math.inf
    bytes_left = value_bytes * _MAX_COPIED_FRACTION
    for size, count in sorted(Counter(sizes).items()):
        bytes_left -= size * count
        if bytes_left < 0:
            return max(size, MIN_SHARED_BYTES)
    return MIN_SHARED_BYTES
