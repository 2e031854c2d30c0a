"""Declare the *curves* of the metrics that workers report, and choose some of them for a reader.

`metric_history.py` records and stores curves, and `launcher/admin/history_client.py` fetches them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from math import isfinite
from typing import Literal, Protocol, TypeVar

from msgspec import field
from msgspec.structs import replace

from runtime.base.messages import Payload

MAX_POINTS = 600
"""The most points of a curve that is read."""
MAX_CURVES = 512
"""The most curves in one answer."""
_RANKS_PER_ROLE = 4
"""Of the workers of a role that report a metric, so many are read, the lowest ranks first."""

Axis = Literal["step", "report"]


class Curve(Payload, omit_defaults=False):
    """Some of the values that one worker has reported for one metric. None is made up."""

    worker: str
    role: str
    rank: int
    metric: str
    axis: Axis
    """What `steps` holds: the reported steps or, if there were none, the count of the reports."""
    steps: list[int]
    """The position of each point, in ascending order."""
    values: list[float]
    """The value of each point. It may be NaN or infinite."""
    incarnation: int = 0
    """The last of the worker's processes that has added to the curve."""


class JobCurves(Payload, omit_defaults=False):
    """The curves of a job that `select_curves` has selected."""

    curves: list[Curve] = field(default_factory=list)
    omitted: int = 0
    """How many more curves there are, beyond `_RANKS_PER_ROLE` and `MAX_CURVES`."""
    problems: list[str] = field(default_factory=list)
    """A sentence for each host whose curves cannot be read."""


class _NamedCurve(Protocol):
    """What `select_curves` needs to know of a curve."""

    worker: str
    role: str
    rank: int
    metric: str


CurveT = TypeVar("CurveT", bound=_NamedCurve)


def select_curves(curves: Iterable[CurveT]) -> tuple[list[CurveT], int]:
    """Return the curves of the lowest ranks, and how many others were left out."""
    by_rank = sorted(curves, key=lambda curve: (curve.rank, curve.role))
    rank_counts: Counter[tuple[str, str]] = Counter()
    places_and_curves = []
    for curve in by_rank:
        place = rank_counts[curve.role, curve.metric]
        rank_counts[curve.role, curve.metric] += 1
        if place < _RANKS_PER_ROLE:
            places_and_curves.append((place, curve))

    # Put the lowest rank of every metric first, then the second lowest, and so on. The cut at
    # `MAX_CURVES` then drops additional ranks before it drops a whole metric.
    places_and_curves.sort(key=lambda pair: pair[0])
    selected = [curve for _, curve in places_and_curves[:MAX_CURVES]]
    return selected, len(by_rank) - len(selected)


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
    if later.axis == "report":
        steps = earlier.steps + [earlier.steps[-1] + 1 + count for count in later.steps]
        values = earlier.values + later.values
    else:
        kept_count = bisect_left(earlier.steps, later.steps[0])
        steps = earlier.steps[:kept_count] + later.steps
        values = earlier.values[:kept_count] + later.values
    steps, values = thin_points(steps, values, MAX_POINTS)
    return replace(later, steps=steps, values=values)


def thin_points(
    steps: Sequence[int], values: Sequence[float], limit: int
) -> tuple[list[int], list[float]]:
    """Return at most `limit` of a curve's points, chosen so that the curve keeps its shape.

    The steps are cut into stretches of equal length. Each keeps its lowest and its highest value,
    so that a spike stays visible. The curve's first and last points stay, too.
    """
    if len(steps) <= limit:
        return list(steps), list(values)

    # Make the length of a stretch a power of two. If a curve is thinned again later, each new
    # stretch then consists of whole earlier stretches.
    most_stretches = (limit - 2) // 2
    stretch_length = 1
    while steps[-1] // stretch_length - steps[0] // stretch_length >= most_stretches:
        stretch_length *= 2

    kept = {0, len(steps) - 1}
    for _, stretch in groupby(range(len(steps)), lambda index: steps[index] // stretch_length):
        kept.update(_choose_points_of_stretch(list(stretch), values))
    indices = sorted(kept)
    return [steps[index] for index in indices], [values[index] for index in indices]


def _choose_points_of_stretch(indices: list[int], values: Sequence[float]) -> list[int]:
    """Return the two points that tell most. The first that is not finite replaces the lowest."""
    finite = [index for index in indices if isfinite(values[index])]
    if not finite:
        return indices[:1]
    highest = max(finite, key=values.__getitem__)
    if len(finite) < len(indices):
        return [highest, next(index for index in indices if not isfinite(values[index]))]
    return [highest, min(finite, key=values.__getitem__)]
