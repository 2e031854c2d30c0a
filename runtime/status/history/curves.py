"""Declare the *curves* of the metrics that workers report, and join and thin them.

`metric_history.py` records and stores curves, and `launcher/admin/history_client.py` fetches them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Literal, NamedTuple

from msgspec import field
from msgspec.structs import replace

from runtime.base.messages import Payload
from runtime.status.extremes import find_extremes

MAX_POINTS = 600
"""The most points of a curve that is read."""
_MAX_REPLACED_STRETCHES = 8
"""A curve keeps the replaced points of so many restarts, the newest."""

Axis = Literal["step", "report"]


class CurvePoint(NamedTuple):
    """One value of a curve."""

    epoch: int
    step: int
    value: float


class ReplacedPoints(NamedTuple):
    """The last points of one process, whose steps a restarted worker has repeated."""

    incarnation: int
    points: list[CurvePoint]


class Curve(Payload, omit_defaults=False):
    """Some of the values that one worker has reported for one metric. None is made up."""

    worker: str
    role: str
    rank: int
    metric: str
    axis: Axis
    """What `steps` holds: the reported steps or, if there were none, the count of the reports."""
    steps: list[int]
    """The position of each point. Within an epoch, it never decreases."""
    values: list[float]
    """The value of each point. It may be NaN or infinite."""
    incarnation: int = 0
    """The last of the worker's processes that has added to the curve."""
    epochs: list[int] = field(default_factory=list)
    """For each point, how often the steps had begun anew. It is empty if they never have."""
    replaced: list[ReplacedPoints] = field(default_factory=list)
    """What restarts have taken out of the curve, oldest first. It often shows their causes."""

    def list_points(self) -> list[CurvePoint]:
        """Return the points in the order in which they were reported."""
        epochs = self.epochs or [0] * len(self.steps)
        return list(map(CurvePoint, epochs, self.steps, self.values))


class JobCurves(Payload, omit_defaults=False):
    """The curves of a job's workers."""

    curves: list[Curve] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """A sentence for each host whose curves cannot be read."""


def join_curves(curves: Iterable[Curve]) -> list[Curve]:
    """Join the pieces that different hosts have of one curve, because its worker has moved."""
    pieces_by_curve: dict[tuple[str, str], list[Curve]] = defaultdict(list)
    for curve in sorted(curves, key=lambda curve: curve.incarnation):
        pieces_by_curve[curve.worker, curve.metric].append(curve)

    joined_curves = []
    for joined, *later_pieces in pieces_by_curve.values():
        for piece in later_pieces:
            joined = _continue_curve(joined, piece)
        joined_curves.append(joined)
    return joined_curves


def _continue_curve(earlier: Curve, later: Curve) -> Curve:
    """Join two pieces of a curve. Where both have a step, the later one counts."""
    if earlier.axis != later.axis:
        return earlier if earlier.axis == "step" else later
    points = earlier.list_points()
    replaced = earlier.replaced
    if later.axis == "report":
        first_count = earlier.steps[-1] + 1
        points += [point._replace(step=first_count + point.step) for point in later.list_points()]
    else:
        kept_count, first_epoch = locate_restart(points, later.steps[0])
        replaced = add_replaced(replaced, earlier.incarnation, points[kept_count:], MAX_POINTS)
        points[kept_count:] = _shift_epochs(later.list_points(), first_epoch)
        for incarnation, stretch in later.replaced:
            replaced.append(ReplacedPoints(incarnation, _shift_epochs(stretch, first_epoch)))
    epochs, steps, values = map(list, zip(*thin_points(points, MAX_POINTS), strict=True))
    epochs = epochs if epochs[-1] else []
    return replace(later, steps=steps, values=values, epochs=epochs, replaced=replaced)


def _shift_epochs(points: Iterable[CurvePoint], count: int) -> list[CurvePoint]:
    return [point._replace(epoch=point.epoch + count) for point in points]


def add_replaced(
    earlier: Sequence[ReplacedPoints], incarnation: int, points: Sequence[CurvePoint], limit: int
) -> list[ReplacedPoints]:
    """Return a curve's replaced points with those of one more restart, at most `limit` in all."""
    thinned = thin_points(points, limit // _MAX_REPLACED_STRETCHES)
    added = [ReplacedPoints(incarnation, thinned)] if thinned else []
    return [*earlier, *added][-_MAX_REPLACED_STRETCHES:]


def locate_restart(points: Sequence[CurvePoint], step: int) -> tuple[int, int]:
    """Return how many points outlast a restart that goes on at `step`, and its epoch.

    The restart repeats the steps of the last epoch from there on, so their points are replaced.
    """
    last = points[-1]
    epoch_start = bisect_left(points, (last.epoch,))
    # An epoch that has come as far as the one before it may be complete. Keep it, since showing an
    # epoch twice does less harm than hiding one.
    may_be_complete = epoch_start > 0 and last.step >= points[epoch_start - 1].step
    if may_be_complete and step <= points[epoch_start].step:
        return len(points), last.epoch + 1
    return bisect_left(points, (last.epoch, step)), last.epoch


def thin_points(points: Sequence[CurvePoint], limit: int) -> list[CurvePoint]:
    """Return at most `limit` of a curve's points, chosen so that the curve keeps its shape.

    Each epoch is cut into stretches of equal length. A stretch keeps its lowest and its highest
    value, and its first that is not finite. The ends of the curve stay, and while there is room,
    those of each epoch. With more epochs than there is room for, neighbours share a stretch.
    """
    if len(points) <= limit:
        return list(points)
    values = [point.value for point in points]
    epochs = _split_into_stretches([point.epoch for point in points])
    ends = {0, len(points) - 1}
    if 4 * len(epochs) <= limit:
        ends.update(index for epoch in epochs for index in (epoch[0], epoch[-1]))

    # Make the length of a stretch a power of two. If a curve is thinned again later, each new
    # stretch then consists of whole earlier stretches.
    step_count = sum(points[epoch[-1]].step - points[epoch[0]].step for epoch in epochs)
    step_bits = (2 * step_count // limit).bit_length()
    most_step_bits = max(point.step for point in points).bit_length()
    epoch_bits = 0
    while True:
        keys = [(point.epoch >> epoch_bits, point.step >> step_bits) for point in points]
        kept = set(ends)
        for stretch in _split_into_stretches(keys):
            extremes = find_extremes(values[stretch.start : stretch.stop])
            kept.update(stretch[index] for index in extremes)
        if len(kept) <= limit:
            return [points[index] for index in sorted(kept)]
        if step_bits < most_step_bits:
            step_bits += 1
        else:
            epoch_bits += 1


def _split_into_stretches(keys: Sequence[object]) -> list[range]:
    """Return the indices of each run of equal keys."""
    stretches = []
    start = 0
    for _, run in groupby(keys):
        stop = start + len(list(run))
        stretches.append(range(start, stop))
        start = stop
    return stretches
