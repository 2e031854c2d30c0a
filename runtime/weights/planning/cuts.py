"""Divide what a receiver wants of a tensor into pieces, and say which sources can send each.

A model has few different geometries, however many layers and experts it has. So this is done once
for each *family*: the tensors that the same sources offer alike, and that are wanted alike.

Equal holders of a box share its bytes, and those whose copies can be mapped come first. A module's
buffers come from the lowest holder, since they may differ between ranks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import zip_longest
from typing import NamedTuple

from runtime.base.tensors.geometry import Box, find_flaws
from runtime.errors import MisuseError
from runtime.weights.planning.lanes import SMALL_PIECE_BYTES
from runtime.weights.planning.layouts import TensorKind, TensorLayout
from runtime.weights.planning.offers import OfferIndex

_MAX_PIECES_WITH_OWN_CHECKSUMS = 8
"""A checksum of its own lets an error name the tensor, but costs a step for each piece."""


class CutPiece(NamedTuple):
    """The box that one source sends of each tensor of a cut."""

    box: Box
    size_bytes: int
    within_bounds: tuple[slice, ...]
    """The index of the box in the cut's `bounds`."""


class TensorCut:
    """Disjoint pieces of one wanted box that travel together, one from each of some sources."""

    def __init__(self, box_by_source: Mapping[int, Box], offered: TensorKind, dtype: str) -> None:
        self.offered = offered
        """Has the dtype in which the pieces travel."""
        self.wanted_dtype = dtype
        self.bounds = _find_bounds(list(box_by_source.values()))
        """The smallest box around all pieces."""
        self.pieces = {
            source: CutPiece(box, box.size * offered.item_bytes, box.slices(within=self.bounds))
            for source, box in box_by_source.items()
        }
        sizes = [piece.size_bytes for piece in self.pieces.values()]
        self.size_bytes = sum(sizes)
        self.largest_bytes = max(sizes)

        fills_bounds = self.size_bytes == self.bounds.size * offered.item_bytes
        is_small = self.largest_bytes <= SMALL_PIECE_BYTES
        self.is_joinable = fills_bounds and is_small and len(sizes) > 1
        """True if the pieces of a run are best joined in a buffer, before they are written."""
        is_wide = len(sizes) > _MAX_PIECES_WITH_OWN_CHECKSUMS
        self.has_joint_checksums = self.is_joinable and is_wide
        self._selections: dict[tuple[int, ...], TensorCut] = {}

    def select(self, sources: tuple[int, ...]) -> TensorCut:
        """Return the cut that has only the pieces of `sources`."""
        if sources not in self._selections:
            boxes = {source: self.pieces[source].box for source in sources}
            self._selections[sources] = TensorCut(boxes, self.offered, self.wanted_dtype)
        return self._selections[sources]


class _HeldBox(NamedTuple):
    """A box that any of the sources `holders` can deliver."""

    box: Box
    holders: list[int]


class TensorFamily:
    """The ways to fetch tensors such as `wanted`. Raises `MisuseError` if the offers have a gap.

    Where several sources hold a box, there are several ways. In way `k`, holder `k` sends it.
    """

    def __init__(
        self, index: OfferIndex, wanted: TensorLayout, mapped: frozenset[int], turn: int
    ) -> None:
        self._mapped = mapped
        self._wanted_dtype = wanted.dtype
        holders = index.holdings[wanted.name].holders
        self._offered = holders[0].kind
        is_buffer = wanted.is_buffer or holders[0].is_buffer

        sources_by_box = defaultdict[Box, list[int]](list)
        for holder in holders:
            for box in holder.kind.boxes:
                sources_by_box[box].append(holder.source)
        held = [
            _HeldBox(box, self._select_holders(sources, is_buffer, turn))
            for box, sources in sources_by_box.items()
        ]
        # Put first the boxes of the sources whose memory this receiver maps, so that they are
        # preferred. Where different boxes overlap, the earlier one in `held` delivers the elements.
        if not is_buffer:
            held.sort(key=lambda candidate: candidate.holders[0] not in mapped)
        self._parts_by_box = [_cover_box(index, wanted.name, box, held) for box in wanted.boxes]

        self._parts = [part for parts in self._parts_by_box for part in parts]
        self.size_bytes = sum(box.size for box in wanted.boxes) * self._offered.item_bytes
        self.leaders: list[int] = max((part.holders for part in self._parts), key=len, default=[])
        """A source that stands for each way. There is none if no element is wanted."""
        self._sources_by_way: dict[int, frozenset[int]] = {}
        self._cuts: dict[tuple[int, int], list[TensorCut]] = {}

    def collect_sources(self, way: int) -> frozenset[int]:
        """Return the sources that send something in one of the ways."""
        if way not in self._sources_by_way:
            sources = (holders[way % len(holders)] for _, holders in self._parts)
            self._sources_by_way[way] = frozenset(sources)
        return self._sources_by_way[way]

    def provide_cuts(self, way: int, bucket_bytes: int) -> list[TensorCut]:
        """Return cuts that have each wanted element once. Only mapped pieces exceed a bucket."""
        cuts = self._cuts.get((way, bucket_bytes))
        if cuts is not None:
            return cuts
        cuts = []
        max_size = bucket_bytes // self._offered.item_bytes
        for parts in self._parts_by_box:
            boxes_by_source = defaultdict[int, list[Box]](list)
            for box, holders in parts:
                source = holders[way % len(holders)]
                boxes_by_source[source] += [box] if source in self._mapped else box.cut(max_size)
            # Put the first box of each source into the first cut, the second into the second, and
            # so on.
            for boxes in zip_longest(*boxes_by_source.values()):
                pairs = zip(boxes_by_source, boxes, strict=True)
                box_by_source = {source: box for source, box in pairs if box is not None}
                cuts.append(TensorCut(box_by_source, self._offered, self._wanted_dtype))
        self._cuts[way, bucket_bytes] = cuts
        return cuts

    def _select_holders(self, holders: list[int], is_buffer: bool, turn: int) -> list[int]:
        """Return those holders of a box that are to take turns, beginning with the first to ask."""
        if is_buffer:
            # Take a buffer from the first holder only. Buffers may differ between data-parallel
            # ranks, and all receivers must get the same values.
            return holders[:1]
        preferred = [source for source in holders if source in self._mapped] or holders
        first = turn % len(preferred)
        return preferred[first:] + preferred[:first]


def _cover_box(index: OfferIndex, name: str, wanted: Box, held: list[_HeldBox]) -> list[_HeldBox]:
    """Return parts of `held` that cover `wanted` exactly once, or raise `MisuseError`."""
    parts = []
    for box, holders in held:
        common = box.intersect(wanted)
        if common is not None:
            parts.append(_HeldBox(common, holders))

    flaws = list(find_flaws(wanted, [part.box for part in parts]))
    for flaw in flaws:
        if flaw.times == 0:
            raise MisuseError(
                f"{name!r} has a gap: no sender offers its element {list(flaw.element)}. "
                f"Parts of it come from {index.name_holders(name)}: let every rank "
                "that holds a shard publish, and check the offset of each TensorShard"
            )
    if flaws:
        return _remove_overlaps(parts)
    return parts


def _remove_overlaps(parts: list[_HeldBox]) -> list[_HeldBox]:
    """Take from each part the elements that an earlier one has."""
    disjoint = []
    for position, (box, holders) in enumerate(parts):
        remains = [box]
        for earlier in parts[:position]:
            remains = [rest for remain in remains for rest in remain.subtract(earlier.box)]
        disjoint += [_HeldBox(remain, holders) for remain in remains]
    return disjoint


def _find_bounds(boxes: list[Box]) -> Box:
    offset = []
    shape = []
    for dim in range(len(boxes[0].shape)):
        start = min(box.offset[dim] for box in boxes)
        end = max(box.offset[dim] + box.shape[dim] for box in boxes)
        offset.append(start)
        shape.append(end - start)
    return Box(tuple(offset), tuple(shape))
