"""Find tensors and arrays that share memory now, and check that their saved values agree.

Tied weights that were saved tied are one saved tensor. If they were saved apart, one memory
would have to hold two values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np


class MemoryLayout(NamedTuple):
    """The addresses of the elements of a tensor or an array. Strides are in bytes."""

    device: str
    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    @classmethod
    def from_tensor(cls, local: Any) -> MemoryLayout:
        """Describe a plain tensor or an array."""
        if isinstance(local, np.ndarray):
            return cls("cpu", local.ctypes.data, local.shape, local.strides, local.itemsize)
        itemsize = local.element_size()
        strides = tuple(stride * itemsize for stride in local.stride())
        return cls(str(local.device), local.data_ptr(), tuple(local.shape), strides, itemsize)

    def compute_span(self) -> range:
        """Return the addresses from the first byte to the last."""
        start = self.address
        end = self.address + self.itemsize
        for length, stride in zip(self.shape, self.strides, strict=True):
            if stride < 0:
                start += (length - 1) * stride
            else:
                end += (length - 1) * stride
        return range(start, end)

    def is_expanded(self) -> bool:
        """Return whether elements of this view share memory with each other."""
        steps = zip(self.shape, self.strides, strict=True)
        return any(length > 1 and stride == 0 for length, stride in steps)


def group_overlapping(views: Iterable[MemoryLayout]) -> list[list[int]]:
    """Return the positions of the views whose addresses overlap, in groups of two or more."""
    spans_by_device = defaultdict[str, list[tuple[int, int, int]]](list)
    for position, view in enumerate(views):
        span = view.compute_span()
        spans_by_device[view.device].append((span.start, span.stop, position))

    groups: list[list[int]] = []
    for spans in spans_by_device.values():
        reached = -1
        for start, end, position in sorted(spans):
            if start >= reached:
                groups.append([])
            groups[-1].append(position)
            reached = max(reached, end)
    return [sorted(group) for group in groups if len(group) > 1]


def find_conflict(views: Sequence[MemoryLayout], contents: Sequence[Any]) -> tuple[int, int] | None:
    """Return the positions of two views that would overwrite each other's values, if any.

    `contents` has the bytes for each view, row by row. The writes are simulated in spare memory.
    """
    spans = [view.compute_span() for view in views]
    base = min(span.start for span in spans)
    spare = np.empty(max(span.stop for span in spans) - base, np.uint8)

    places = []
    values = []
    for view, content in zip(views, contents, strict=True):
        shape = (*view.shape, view.itemsize)
        places.append(np.ndarray(shape, np.uint8, spare, view.address - base, (*view.strides, 1)))
        values.append(np.frombuffer(content, np.uint8).reshape(shape))
        places[-1][...] = values[-1]

    for first in range(len(views)):
        if np.array_equal(places[first], values[first]):
            continue
        # Find the view that has overwritten this one.
        for second in range(first + 1, len(views)):
            places[first][...] = values[first]
            places[second][...] = values[second]
            if not np.array_equal(places[first], values[first]):
                return first, second
    return None
