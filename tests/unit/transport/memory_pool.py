"""A pool of shared memory, and its segments as another process has them."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Iterator

import pytest

from runtime.transport.arena import ArenaTable
from runtime.transport.shared_memory import (
    SharedMemoryPool,
    find_segment_use,
    map_received,
)

MIB = 1024 * 1024


@pytest.fixture
def pool() -> Iterator[SharedMemoryPool]:
    allowances = ArenaTable(64 * MIB, 2)
    made = SharedMemoryPool.from_spec(allowances.make_spec(0))
    assert made is not None
    yield made
    gc.collect()
    made.close()
    assert sum(made._account._usage_by_slot) == 0, "everything was given back"
    os.close(allowances._fd)


def handed_over(buffer: memoryview, told: Callable[[bool], object]) -> memoryview:
    """As another process has it."""
    shown = find_segment_use(buffer)
    assert shown is not None
    return map_received(os.dup(shown.segment.fd), told)[: len(buffer)]
