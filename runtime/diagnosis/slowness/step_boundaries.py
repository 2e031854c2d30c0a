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

    @property
    def is_handout(self) -> bool:
        """Return whether this is a broadcast or a scatter."""
        return self.operation.endswith((":broadcast", ":scatter"))


def find_step_boundaries(shapes: Sequence[CollectiveShape]) -> list[int]:
    """Return the indexes of a collective that comes once in each step, or [] if none repeats."""
    large_shapes = _select_large_shapes(shapes)
    if not large_shapes:
        return _find_commonest_collective(shapes)

    indexes_by_kind: dict[tuple[CollectiveShape, bool], list[int]] = defaultdict(list)
    gather_count = 0
    for index, shape in enumerate(shapes):
        if shape in large_shapes and shape.is_gather:
            gather_count += 1
        elif shape in large_shapes:
            follows_forward_pass = gather_count >= _FORWARD_GATHER_COUNT
            indexes_by_kind[shape, follows_forward_pass].append(index)
            gather_count = 0

    # Consider only the collectives after the last reduction that has occurred too few times to show
    # a pattern. That reduction may belong to a step that is longer than the frequent reductions
    # suggest.
    rare = [indexes for indexes in indexes_by_kind.values() if len(indexes) < _MIN_REPETITIONS]
    last_rare_index = max((indexes[-1] for indexes in rare), default=-1)
    regular = []
    for indexes in indexes_by_kind.values():
        later_indexes = [index for index in indexes if index > last_rare_index]
        if _is_regular(later_indexes, len(shapes)):
            regular.append(later_indexes)
    # Choose the rarest of the regular reductions. The others may come several times in a step,
    # since equal layers and equal buckets have the same shape.
    return min(regular, key=len, default=[])


def find_bucket_sizes(shapes: Sequence[CollectiveShape]) -> set[int]:
    """Return the sizes of DDP's buckets, whose all-reduces do not block the backward pass.

    The recorder does not say which collectives block. DDP's are those of a group that reduces
    tensors of several sizes and, unlike FSDP's group, gathers no weights.
    """
    sizes_by_group: dict[str, set[int]] = defaultdict(set)
    large_shapes = _select_large_shapes(shapes)
    gathering_groups = {shape.group_name for shape in large_shapes if shape.is_gather}
    for shape, count in Counter(shapes).items():
        if shape.is_reduction and count > 1 and shape.group_name not in gathering_groups:
            sizes_by_group[shape.group_name].add(shape.elements)
    return {size for sizes in sizes_by_group.values() if len(sizes) > 1 for size in sizes}


def _select_large_shapes(shapes: Sequence[CollectiveShape]) -> set[CollectiveShape]:
    """Return the reductions that carry gradients, and the gathers that carry FSDP's weights."""
    counts = Counter(shapes)
    reductions = [shape for shape in counts if shape.is_reduction and shape.elements > 1]
    if not reductions:
        return set()
    repeated_sizes = [shape.elements for shape in reductions if counts[shape] >= _MIN_REPETITIONS]
    largest = max(repeated_sizes or [shape.elements for shape in reductions])
    min_elements = _LARGE_SHARE * largest
    large_reductions = {shape for shape in reductions if shape.elements >= min_elements}
    large_gathers = {
        shape
        for shape in counts
        if shape.is_gather and shape.elements * shape.member_count >= min_elements
    }
    # Leave the gathers out if there are few. FSDP gathers about as often as it reduces, or more
    # often, so rarer gathers come from an evaluation.
    gather_count = sum(counts[shape] for shape in large_gathers)
    reduction_count = sum(counts[shape] for shape in large_reductions)
    if gather_count < reduction_count / 2:
        return large_reductions
    return large_reductions | large_gathers


def _find_commonest_collective(shapes: Sequence[CollectiveShape]) -> list[int]:
    """Return the boundaries for ranks that reduce no gradients, and only meet at barriers, say."""
    indexes_by_shape: dict[CollectiveShape, list[int]] = defaultdict(list)
    for index, shape in enumerate(shapes):
        indexes_by_shape[shape].append(index)
    indexes = max(indexes_by_shape.values(), key=len, default=[])
    return indexes if _is_regular(indexes, len(shapes)) else []


def _is_regular(indexes: list[int], sequence_length: int) -> bool:
    """Return whether the indexes are spread over the sequence, and not crowded into a part."""
    if len(indexes) < _MIN_REPETITIONS:
        return False
    usual_distance = median(later - earlier for earlier, later in pairwise(indexes))
    return usual_distance * len(indexes) >= sequence_length / 2
