"""Find the training steps in one rank's sequence of collectives.

A script need not report its steps, but its collectives repeat with them. Evaluation, logging and
saving add collectives at longer intervals. So only the large reductions count, which carry the
gradients.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

_MIN_REPETITIONS = 3
_LARGE_SHARE = 0.1
"""A collective is large if it has this share of the elements of the largest repeated reduction."""
_FORWARD_GATHER_COUNT = 3
"""FSDP makes so many gathers in a row only in the forward pass, however equal its layers are."""


class CollectiveShape(NamedTuple):
    """What a collective has in common with its counterpart in the next step."""

    group_name: str
    member_count: int
    operation: str
    """The operation's name with its backend, such as "gloo:all_reduce"."""
    elements: int
    """How many elements one rank puts in."""

    @property
    def is_reduction(self) -> bool:
        """Return whether this is a reduce, an all-reduce or a reduce-scatter."""
        return "reduce" in self.operation

    @property
    def is_gather(self) -> bool:
        """Return whether this is a gather or an all-gather."""
        return "gather" in self.operation


def find_step_boundaries(shapes: Sequence[CollectiveShape]) -> list[int]:
    """Return the indexes of a collective that comes once in each step, or [] if none repeats."""
    indexes_by_kind: dict[object, list[int]] = defaultdict(list)
    large_shapes = select_large_shapes(shapes)
    gather_count = 0
    for index, shape in enumerate(shapes):
        if not large_shapes:
            indexes_by_kind[shape].append(index)
        elif shape in large_shapes and shape.is_gather:
            gather_count += 1
        elif shape in large_shapes:
            follows_forward_pass = gather_count >= _FORWARD_GATHER_COUNT
            indexes_by_kind[shape, follows_forward_pass].append(index)
            gather_count = 0

    regular = [indexes for indexes in indexes_by_kind.values() if _is_regular(indexes, len(shapes))]
    if not large_shapes:
        # The ranks reduce no gradients. They may only meet at barriers, or add up a number.
        return max(regular, key=len, default=[])
    # Equal layers and equal buckets come several times in a step, so the rarest kind is the one.
    return min(regular, key=len, default=[])


def select_large_shapes(shapes: Sequence[CollectiveShape]) -> set[CollectiveShape]:
    """Return the reductions and gathers that are large enough to carry gradients or weights."""
    counts = Counter(shapes)
    repeated = [shape for shape, count in counts.items() if count >= _MIN_REPETITIONS]
    reductions = [shape for shape in repeated if shape.is_reduction and shape.elements > 1]
    if not reductions:
        return set()
    min_elements = _LARGE_SHARE * max(shape.elements for shape in reductions)
    large_shapes = {shape for shape in reductions if shape.elements >= min_elements}
    for shape in repeated:
        if shape.is_gather and shape.elements * shape.member_count >= min_elements:
            large_shapes.add(shape)
    return large_shapes


def _is_regular(indexes: list[int], sequence_length: int) -> bool:
    """Return whether the indexes are spread over the sequence, and not crowded into a part."""
    if len(indexes) < _MIN_REPETITIONS:
        return False
    usual_distance = median(later - earlier for earlier, later in pairwise(indexes))
    return usual_distance * len(indexes) >= sequence_length / 2
