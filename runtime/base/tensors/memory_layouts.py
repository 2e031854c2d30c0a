"""Describe where the elements of tensors and arrays lie, and find those that may share memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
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
