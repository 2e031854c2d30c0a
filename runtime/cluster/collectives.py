"""Count the collectives that this process has begun, in each of its process groups.

torch numbers them to debug ranks that are out of step, but has no public way to read the number.
Where a version or a backend of torch lacks the private one, nothing is counted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from runtime.base.private_names import Feature
from runtime.worker import process_group

CollectiveCounts = dict[str, int]
"""A count for each process group and backend, under a name that is the same in all ranks."""

_COUNTING = Feature(
    "counting the collectives of a worker group",
    "torch",
    "ranks that an error has left out of step may not be noticed, so restart the group then",
)

_count_readers_by_group: WeakKeyDictionary[Any, dict[str, Callable[[], int]]] = WeakKeyDictionary()
"""For each process group, the functions that read its counts."""


def count_collectives(group_size: int) -> CollectiveCounts | None:
    """Return how many collectives this worker has begun in each process group.

    Return None if it shares no process group with others. `group_size` is the number of workers in
    its worker group.
    """
    if not process_group.is_member():
        return None
    c10d = sys.modules["torch.distributed.distributed_c10d"]
    try:
        size = c10d.get_world_size()
    except (ValueError, RuntimeError):
        # The process is still joining the group, or another thread has just destroyed the group.
        return {}
    if size == 1:
        return None
    if size < group_size:
        # Count nothing. The workers form several default groups, such as one for each inference
        # engine, and the groups' names do not tell them apart.
        return {}

    counts = {}
    if _COUNTING.finds(c10d, "_world.pg_map"):
        for group in list(c10d._world.pg_map):
            readers = _count_readers_by_group.get(group)
            if readers is None:
                readers = _find_count_readers(group)
                _count_readers_by_group[group] = readers
            for name, read in readers.items():
                counts[name] = read()
    return counts


def _find_count_readers(group: Any) -> dict[str, Callable[[], int]]:
    """Return a function that reads the count of collectives, for each backend that keeps one."""
    if not _COUNTING.finds(group, "_device_types", "_get_backend"):
        return {}
    readers = {}
    for device in group._device_types:
        with suppress(RuntimeError):
            backend = group._get_backend(device)
            if not _COUNTING.finds(backend, "_get_sequence_number_for_group", "name"):
                continue
            read = backend._get_sequence_number_for_group
            read()  # A backend that cannot count raises here.
            readers[f"{group.group_name}:{backend.name()}"] = read
    return readers
