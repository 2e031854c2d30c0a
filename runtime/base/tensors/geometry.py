"""Compute which elements of a tensor a shard holds, and whether shards cover a tensor.

A shard is a list of boxes. Most shards are one box. An interleaved one has several, such as a
rank's rows of both halves of a fused gate and up projection.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple


class Box(NamedTuple):
    """A rectangular region of a tensor, which starts at `offset` and has the size `shape`."""

    offset: tuple[int, ...]
    shape: tuple[int, ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Box:
        """Return the box of all elements of a tensor."""
        return cls((0,) * len(shape), tuple(shape))

    @property
    def size(self) -> int:
        """Count the tensor elements in this box."""
        return math.prod(self.shape)

    def intersect(self, other: Box) -> Box | None:
        """Return the elements that both boxes have, or None if there are none."""
        offset = []
        shape = []
        for dim in range(len(self.shape)):
            start = max(self.offset[dim], other.offset[dim])
            end = min(self.offset[dim] + self.shape[dim], other.offset[dim] + other.shape[dim])
            if start >= end:
                return None
            offset.append(start)
            shape.append(end - start)
        return Box(tuple(offset), tuple(shape))

    def contains(self, other: Box) -> bool:
        """Return whether all elements of `other` lie in this box."""
        return self.intersect(other) == other

    def narrow(self, dim: int, start: int, end: int) -> Box:
        """Return the part from `start` to `end` in one dimension, counted in the whole tensor."""
        offset = (*self.offset[:dim], start, *self.offset[dim + 1 :])
        shape = (*self.shape[:dim], end - start, *self.shape[dim + 1 :])
        return Box(offset, shape)

    def subtract(self, other: Box) -> list[Box]:
        """Return disjoint boxes with the elements of this box that `other` does not have."""
        common = self.intersect(other)
        if common is None:
            return [self]
        parts = []
        rest = self
        for dim, start in enumerate(self.offset):
            common_start = common.offset[dim]
            common_end = common_start + common.shape[dim]
            parts.append(rest.narrow(dim, start, common_start))
            parts.append(rest.narrow(dim, common_end, start + self.shape[dim]))
            rest = rest.narrow(dim, common_start, common_end)
        return [part for part in parts if part.size]

    def cut(self, max_size: int) -> Iterator[Box]:
        """Yield parts of at most `max_size` elements, which follow each other row by row."""
        if self.size <= max_size:
            yield self
            return
        dim = next(dim for dim, length in enumerate(self.shape) if length > 1)
        row_size = self.size // self.shape[dim]
        rows_per_part = max(1, max_size // row_size)
        end = self.offset[dim] + self.shape[dim]
        for start in range(self.offset[dim], end, rows_per_part):
            rows = self.narrow(dim, start, min(start + rows_per_part, end))
            # A single row that is still too large is cut in the next dimension.
            yield from rows.cut(max_size)

    def slices(self, within: Box | None = None) -> tuple[slice, ...]:
        """Return the index of this box in the whole tensor, or in one that holds only `within`."""
        origin = within.offset if within else (0,) * len(self.shape)
        return tuple(
            slice(start - base, start - base + length)
            for start, length, base in zip(self.offset, self.shape, origin, strict=True)
        )


class Tile(NamedTuple):
    """One rectangular piece of a rank's shard, with its place in the whole and the local tensor."""

    box: Box
    """Where the elements lie in the whole tensor."""
    local: Box
    """Where they lie in the rank's local tensor."""


class Split(NamedTuple):
    """Cuts dimension `dim` into `parts` as `torch.chunk` does, and keeps the one numbered `part`.

    With `sections` above 1, the dimension is first cut into so many sections, and that part of
    each is kept. torch calls this a strided shard, and the number its `split_factor`.
    """

    dim: int
    parts: int
    part: int
    sections: int = 1


class Flaw(NamedTuple):
    """A tensor element that a set of boxes misses or covers more than once."""

    element: tuple[int, ...]
    times: int


def locate_shard(shape: Sequence[int], splits: Iterable[Split]) -> list[Tile]:
    """Return the tiles of the shard that remains when `splits` are applied to a tensor in order.

    An empty shard has no tiles.
    """
    runs_by_dim = [[range(length)] if length else [] for length in shape]
    for split in splits:
        runs_by_dim[split.dim] = _apply_split(runs_by_dim[split.dim], split)

    # Pair each run of indices with its start in the local tensor, which stores the runs of each
    # dimension one after the other.
    placed_by_dim = []
    for runs in runs_by_dim:
        local_starts = itertools.accumulate(map(len, runs), initial=0)
        placed_by_dim.append(list(zip(runs, local_starts, strict=False)))

    tiles = []
    for placed in itertools.product(*placed_by_dim):
        lengths = tuple(len(run) for run, _ in placed)
        offset = tuple(run.start for run, _ in placed)
        local_offset = tuple(local_start for _, local_start in placed)
        tiles.append(Tile(Box(offset, lengths), Box(local_offset, lengths)))
    return tiles


def list_splits(tensor: Any) -> list[Split] | None:
    """Return how `distribute_tensor` cuts this rank's shard, or None outside of the tensor's mesh.

    Raises `ValueError` for a placement that is neither a shard nor a replica.
    """
    mesh = tensor.device_mesh
    coordinate = mesh.get_coordinate()
    splits = {}
    for mesh_dim, placement in enumerate(tensor.placements):
        if placement.is_replicate():
            continue
        if not hasattr(placement, "dim"):
            raise ValueError(f"the placement {placement!r} is neither a shard nor a replica")
        if coordinate is not None:
            dim = placement.dim % tensor.ndim
            sections = int(getattr(placement, "split_factor", 1))
            splits[mesh_dim] = Split(dim, mesh.size(mesh_dim), coordinate[mesh_dim], sections)
    if coordinate is None:
        return None

    # Placements apply from left to right, unless the tensor names another order.
    shard_order = getattr(tensor._spec, "shard_order", None) or ()
    order: list[int] = []
    for entry in shard_order:
        order += entry.mesh_dims
    if sorted(order) != list(splits):
        order = list(splits)
    return [splits[mesh_dim] for mesh_dim in order]


def order_as_fsdp(splits: Sequence[Split]) -> list[Split]:
    """Return the splits that FSDP2 has made, if it describes its shard by `splits`.

    FSDP2 cuts the shard that tensor parallelism has left. Its placement comes first all the same,
    with one section for each tensor-parallel shard. Taken literally, that gives other rows if
    those shards are uneven or interleaved.
    """
    ordered: list[Split] = []
    for split in reversed(splits):
        inner_shards = math.prod(inner.parts for inner in ordered if inner.dim == split.dim)
        if split.sections > 1 and split.sections == inner_shards:
            ordered.append(split._replace(sections=1))
        else:
            ordered.insert(0, split)
    return ordered


def find_flaws(region: Box, boxes: Iterable[Box]) -> Iterator[Flaw]:
    """Yield the first element of each part of `region` that `boxes` do not cover exactly once."""
    if not region.size:
        return
    overlaps = (box.intersect(region) for box in boxes)
    inside = [overlap for overlap in overlaps if overlap is not None]
    yield from _find_flaws_by_dimension(region, inside, ())


def _find_flaws_by_dimension(
    region: Box, boxes: list[Box], element: tuple[int, ...]
) -> Iterator[Flaw]:
    """Yield the elements of `region` that `boxes` do not cover exactly once, one for each part.

    This cuts the next dimension wherever a box begins or ends, and recurses into each slab.
    """
    dim = len(element)
    if dim == len(region.shape):
        if len(boxes) != 1:
            yield Flaw(element, len(boxes))
        return

    edges = set()
    for box in (region, *boxes):
        edges.add(box.offset[dim])
        edges.add(box.offset[dim] + box.shape[dim])
    cuts = sorted(edges)

    slabs: list[list[Box]] = [[] for _ in cuts[1:]]
    for box in boxes:
        first = bisect_left(cuts, box.offset[dim])
        end = bisect_left(cuts, box.offset[dim] + box.shape[dim])
        for slab in slabs[first:end]:
            slab.append(box)

    for start, slab in zip(cuts, slabs, strict=False):
        yield from _find_flaws_by_dimension(region, slab, (*element, start))


def _apply_split(runs: list[range], split: Split) -> list[range]:
    """Return the indices that `split` keeps of those in `runs`, with neighbours joined."""
    positions = range(sum(map(len, runs)))
    run_starts = list(itertools.accumulate(map(len, runs), initial=0))
    kept: list[range] = []
    for number in range(split.sections):
        section = _compute_chunk_range(positions, split.sections, number)
        part_range = _compute_chunk_range(section, split.parts, split.part)
        for run, run_start in zip(runs, run_starts, strict=False):
            found = run[max(0, part_range.start - run_start) : max(0, part_range.stop - run_start)]
            if found and kept and kept[-1].stop == found.start:
                kept[-1] = range(kept[-1].start, found.stop)
            elif found:
                kept.append(found)
    return kept


def _compute_chunk_range(indices: range, parts: int, part: int) -> range:
    """Return the indices of chunk number `part`, when `torch.chunk` cuts `indices` into `parts`.

    The last chunks may be shorter, or empty.
    """
    length = -(-len(indices) // parts)
    return indices[part * length : (part + 1) * length]
