"""Refuse tensors in which writing one element would change another."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping, Sequence
from types import SimpleNamespace

import numpy as np
import torch

from runtime.base.tensors.memory_layouts import MemoryLayout, group_overlapping
from runtime.errors import MisuseError


def check_no_overlap(views_by_name: Mapping[str, Sequence[torch.Tensor]]) -> None:
    """Raise `MisuseError` if two elements, of one view or of two, have the same memory."""
    if _lie_apart([view for views in views_by_name.values() for view in views]):
        return
    named_views = [(name, view) for name, views in views_by_name.items() for view in views]
    layouts = []
    for name, view in named_views:
        if may_overlap_itself(view):
            raise MisuseError(
                f"elements of {name!r} share their memory, as after expand(), so they cannot take "
                "different values: give it memory of its own with contiguous(), or leave it out"
            )
        layouts.append(MemoryLayout.from_tensor(view))

    # Check each group of views whose address ranges overlap. Such views may still have no byte in
    # common, like two columns of a matrix.
    for group in group_overlapping(layouts):
        # Make the addresses relative to the group's start. All layers of a model then give the same
        # arguments, and share one cached result.
        members = [layouts[position] for position in group]
        start = min(member.address for member in members)
        shifted = [member._replace(address=member.address - start) for member in members]
        pair = _find_overlapping_pair(tuple(shifted))
        if pair is not None:
            first, second = (named_views[group[place]][0] for place in pair)
            raise MisuseError(
                f"{first!r} and {second!r} share memory without being the same tensor, so one "
                "would overwrite the other: give the receiver a dict with only one of them"
            )


def _lie_apart(views: Sequence[torch.Tensor]) -> bool:
    """Return True for the usual case of contiguous views with disjoint addresses. This is quick."""
    starts = np.sort([view.data_ptr() for view in views])
    ends = np.sort([view.data_ptr() + view.nbytes for view in views])
    return bool((ends[:-1] <= starts[1:]).all()) and all(view.is_contiguous() for view in views)


def may_overlap_itself(view: torch.Tensor) -> bool:
    """Return False if each dimension steps over everything that the finer dimensions span."""
    if view.is_contiguous():
        return False
    layout = MemoryLayout.from_tensor(view)
    span_bytes = layout.itemsize
    for stride, length in sorted(zip(layout.strides, layout.shape, strict=True)):
        if length > 1 and stride < span_bytes:
            return True
        span_bytes += (length - 1) * stride
    return False


@functools.lru_cache(maxsize=64)
def _find_overlapping_pair(layouts: tuple[MemoryLayout, ...]) -> tuple[int, int] | None:
    """Return the positions of two layouts that have a byte in common, if there are such."""
    arrays = [_describe_as_array(layout) for layout in layouts]
    for first, second in itertools.combinations(range(len(arrays)), 2):
        if np.shares_memory(arrays[first], arrays[second]):
            return first, second
    return None


def _describe_as_array(layout: MemoryLayout) -> np.ndarray:
    """Make an array for NumPy to compute with its addresses. It has no memory: never read it."""
    interface = {
        "version": 3,
        # Add 1 to each address, since NumPy takes the address 0 for "no data".
        "data": (layout.address + 1, True),
        "typestr": f"|V{layout.itemsize}",
        "shape": layout.shape,
        "strides": layout.strides,
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
