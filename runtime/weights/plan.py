"""Plan which pieces one receiver fetches from which source, and in which buckets and rounds.

The plan depends only on layouts, so a receiver keeps it until those change. Sources have no plan:
they send the lanes that they are asked for.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from runtime.base.geometry import Box, find_flaws
from runtime.errors import MisuseError
from runtime.weights.layouts import (
    EMPTY_BUCKET,
    Bucket,
    Lane,
    RankLayout,
    TensorLayout,
    TensorPiece,
)
from runtime.weights.offers import OfferIndex

BUCKET_BYTES = 8 * 2**20
BUFFERS_BYTES = 128 * 2**20
"""The most that a receiver's buffers take together. It has two for each source."""
BATCH_BYTES = 128 * 2**20
"""The most that `load=` gets at once, unless a single tensor is larger."""

_MIN_BUCKET_BYTES = 16
"""One element of the widest dtype."""


class LoadBatch(NamedTuple):
    """Whole tensors that `load=` gets together. All their pieces travel in `rounds`."""

    layout: RankLayout
    rounds: range


@dataclass(frozen=True)
class TransferPlan:
    """What one receiver fetches in an update."""

    lanes: dict[int, Lane]
    """The lane of each source that is needed, by its index. All have `round_count` places."""
    round_count: int
    size_bytes: int
    batches: list[LoadBatch]
    """Empty unless the plan is for `load=`."""


class _HeldBox(NamedTuple):
    """A box that any of the sources `holders` can deliver."""

    box: Box
    holders: list[int]


_PiecesBySource = dict[int, list[tuple[TensorLayout, Box]]]
"""For each source, the boxes to fetch from it, each with an offer that names its dtype."""


def make_plan(
    offers: Sequence[RankLayout],
    wanted: RankLayout | None,
    *,
    source_names: Sequence[str],
    mapped: Collection[int],
    turn: int,
) -> TransferPlan:
    """Plan how each element of `wanted` arrives exactly once, or raise `MisuseError`.

    With `wanted=None`, all offered tensors are fetched whole, in batches. The sources in `mapped`
    are preferred, and their pieces are not cut, since the receiver reads their memory. `turn`
    says with which of several holders of a box this receiver begins.
    """
    index = OfferIndex(offers, source_names)
    if wanted is None:
        layouts = _divide_into_batches(index.list_whole_tensors())
        # The ranks of a side group must end each batch in the same round. Otherwise a `load`
        # that runs a collective would wait for a rank whose next round waits for this one.
        turn = 0
    else:
        layouts = [wanted]

    chooser = _SourceChooser(index, frozenset(mapped), turn)
    assignments = [chooser.assign(index.select_fetched(layout)) for layout in layouts]
    sources = sorted(chooser.assigned_bytes)
    bucket_bytes = _choose_bucket_bytes(len(set(sources) - set(mapped)))

    lanes: dict[int, Lane] = {source: [] for source in sources}
    batches = []
    round_count = 0
    for layout, assignment in zip(layouts, assignments, strict=True):
        first_round = round_count
        for source, pieces in assignment.items():
            is_mapped = source in mapped
            lane = lanes[source]
            # A source that skipped these rounds would send early, and take the wait for a stall.
            lane += [None if is_mapped else EMPTY_BUCKET] * (first_round - len(lane))
            lane += _fill_buckets(pieces, bucket_bytes, may_cut=not is_mapped)
            round_count = max(round_count, len(lane))
        if wanted is None:
            batches.append(LoadBatch(layout, range(first_round, round_count)))

    for lane in lanes.values():
        lane += [None] * (round_count - len(lane))
    return TransferPlan(lanes, round_count, chooser.assigned_bytes.total(), batches)


class _SourceChooser:
    """Chooses the source of each piece, so that holders of the same boxes send equally much."""

    def __init__(self, index: OfferIndex, mapped: frozenset[int], turn: int) -> None:
        self.assigned_bytes = Counter[int]()
        self._index = index
        self._mapped = mapped
        self._turn = turn
        # A model has few different geometries, however many layers and experts it has.
        self._parts_by_geometry: dict[object, list[_HeldBox]] = {}

    def assign(self, layout: RankLayout) -> _PiecesBySource:
        """Choose a source for each element of `layout`."""
        pieces: _PiecesBySource = defaultdict(list)
        for tensor in layout:
            offered = self._index.get(tensor.name).tensors[0]
            for box, holders in self._find_parts(tensor):
                source = min(holders, key=self.assigned_bytes.__getitem__)
                self.assigned_bytes[source] += box.size * offered.item_bytes
                pieces[source].append((offered, box))
        return pieces

    def _find_parts(self, wanted: TensorLayout) -> list[_HeldBox]:
        """Divide the wanted boxes into disjoint parts, each with the sources that may send it."""
        offered = self._index.get(wanted.name)
        is_buffer = wanted.is_buffer or offered.tensors[0].is_buffer
        offered_boxes = tuple([tensor.boxes for tensor in offered.tensors])
        geometry = (wanted.boxes, is_buffer, tuple(offered.sources), offered_boxes)
        parts = self._parts_by_geometry.get(geometry)
        if parts is not None:
            return parts

        holders_by_box = defaultdict[Box, list[int]](list)
        for source, boxes in zip(offered.sources, offered_boxes, strict=True):
            for box in boxes:
                holders_by_box[box].append(source)
        held = [
            _HeldBox(box, self._select_holders(holders, is_buffer))
            for box, holders in holders_by_box.items()
        ]
        # Where unequal boxes overlap, the earlier one delivers.
        if not is_buffer:
            held.sort(key=lambda candidate: candidate.holders[0] not in self._mapped)

        parts = []
        for box in wanted.boxes:
            parts += self._cover_box(wanted.name, box, held)
        self._parts_by_geometry[geometry] = parts
        return parts

    def _select_holders(self, holders: list[int], is_buffer: bool) -> list[int]:
        """Return those holders of a box that are to take turns, beginning with the first to ask."""
        if is_buffer:
            # Buffers may differ between data-parallel ranks, and all receivers must get the same.
            return holders[:1]
        preferred = [source for source in holders if source in self._mapped] or holders
        first = self._turn % len(preferred)
        return preferred[first:] + preferred[:first]

    def _cover_box(self, name: str, wanted: Box, held: list[_HeldBox]) -> list[_HeldBox]:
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
                    f"Parts of it come from {self._index.name_holders(name)}: let every rank "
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


def _divide_into_batches(groups: list[RankLayout]) -> list[RankLayout]:
    """Join groups of tied tensors, in their order, to batches of at most `BATCH_BYTES`."""
    batches: list[RankLayout] = []
    batch_bytes = 0
    for group in groups:
        size_bytes = Box.whole(group[0].shape).size * group[0].item_bytes
        if not batches or batch_bytes + size_bytes > BATCH_BYTES:
            batches.append([])
            batch_bytes = 0
        batches[-1] += group
        batch_bytes += size_bytes
    return batches


def _choose_bucket_bytes(source_count: int) -> int:
    """Halve the size of a bucket until two for each source fit into `BUFFERS_BYTES`."""
    bucket_bytes = BUCKET_BYTES
    while 2 * source_count * bucket_bytes > BUFFERS_BYTES and bucket_bytes > _MIN_BUCKET_BYTES:
        bucket_bytes //= 2
    return bucket_bytes


def _fill_buckets(
    boxes: list[tuple[TensorLayout, Box]], bucket_bytes: int, *, may_cut: bool
) -> list[Bucket]:
    """Put the boxes of one source into buckets. A box that may not be cut can exceed the size."""
    buckets = []
    open_pieces = defaultdict[str, list[TensorPiece]](list)
    open_bytes = Counter[str]()
    for tensor, box in boxes:
        dtype = tensor.dtype
        parts = box.cut(bucket_bytes // tensor.item_bytes) if may_cut else [box]
        for part in parts:
            piece = TensorPiece(tensor.name, part)
            size_bytes = part.size * tensor.item_bytes
            if size_bytes >= bucket_bytes // 4:
                # A piece that has a bucket to itself can travel without being copied.
                buckets.append(Bucket(dtype, size_bytes, (piece,)))
                continue
            if open_bytes[dtype] + size_bytes > bucket_bytes:
                buckets.append(Bucket(dtype, open_bytes.pop(dtype), tuple(open_pieces.pop(dtype))))
            open_pieces[dtype].append(piece)
            open_bytes[dtype] += size_bytes

    for dtype, pieces in open_pieces.items():
        buckets.append(Bucket(dtype, open_bytes[dtype], tuple(pieces)))
    return buckets
