"""Turn the curves of a job's workers into the document for the page's charts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from math import inf, isfinite
from typing import Any, NamedTuple

from runtime.base.text.phrases import format_count, format_duration
from runtime.dashboard.overview import describe_names
from runtime.status.history.curves import Curve, JobCurves
from runtime.status.rollout_metrics import is_rollout_metric

_MIN_MENTIONED_DELAY_S = 5.0
_MAX_LINES_PER_CHART = 8
_MAX_LINES = 512
"""A job with many charts gets fewer lines in each, so that the page stays fast."""
_BAND_RESOLUTION = 300
"""The band of a chart is cut into about so many stretches of steps."""


class _ChartLine(NamedTuple):
    """A worker's points, each as its position and its value."""

    worker: str
    points: list[tuple[int, float]]
    replaced: list[tuple[int, list[tuple[int, float]]]]
    """For each restart that has repeated steps, the attempt before it and that attempt's points."""


def build_charts(
    job_curves: JobCurves, delay_s: float = 0.0, worker: str | None = None
) -> dict[str, Any]:
    """Return the document `curves.json`: a chart for each metric of each role, or of one `worker`.

    The user's metrics come first. The runtime's own are folded away, and are left out while they
    are always zero. `delay_s` is how long the agents may wait before they store new points.
    """
    curves_by_chart: dict[tuple[str, str, str], list[Curve]] = defaultdict(list)
    for curve in sorted(job_curves.curves, key=lambda curve: (curve.role, curve.rank)):
        is_blank = is_rollout_metric(curve.metric) and not any(curve.values)
        if curve.values and not is_blank and worker in (None, curve.worker):
            curves_by_chart[curve.role, curve.metric, curve.axis].append(curve)

    keys = sorted(curves_by_chart, key=lambda key: is_rollout_metric(key[1]))[:_MAX_LINES]
    charts = []
    for role, metric, axis in keys:
        line_count = min(_MAX_LINES // len(keys), _MAX_LINES_PER_CHART)
        chart = _build_chart(curves_by_chart[role, metric, axis], line_count)
        chart["is_folded"] = is_rollout_metric(metric)
        charts.append({"role": role, "metric": metric, "axis": axis, **chart})

    notes = list(job_curves.problems)
    if left_out_count := len(curves_by_chart) - len(keys):
        notes.append(f"The workers' panels have {format_count(left_out_count, 'more chart')}.")
    if curves_by_chart and delay_s >= _MIN_MENTIONED_DELAY_S:
        notes.append(f"The charts are up to {format_duration(delay_s)} behind the job.")
    return {"charts": charts, "notes": notes}


def _build_chart(curves: Sequence[Curve], line_count: int) -> dict[str, Any]:
    """Return the lines of the lowest ranks, and a band that spans the values of all others."""
    epochs = _lay_out_epochs(curves)
    shifts = {epoch["number"] - 1: epoch["shift"] for epoch in epochs}
    lines = [_place_curve(curve, shifts) for curve in curves]
    return {
        "epochs": epochs,
        "lines": [line._asdict() for line in lines[:line_count]],
        "band": _build_band(lines[line_count:]),
        "non_finite": _find_non_finite(lines),
    }


def _lay_out_epochs(curves: Sequence[Curve]) -> list[dict[str, int]]:
    """Put the epochs side by side. A point's position is its step plus its epoch's `shift`."""
    steps_by_epoch: dict[int, list[int]] = defaultdict(list)
    for curve in curves:
        if not curve.epochs:  # This is the usual case, in which the ends are enough.
            steps_by_epoch[0] += (curve.steps[0], curve.steps[-1])
        replaced = [point[:2] for stretch in curve.replaced for point in stretch.points]
        for epoch, step in chain(zip(curve.epochs, curve.steps, strict=False), replaced):
            steps_by_epoch[epoch].append(step)

    epochs = []
    next_start = None
    for number, steps in sorted(steps_by_epoch.items()):
        start = min(steps) if next_start is None else next_start
        shift = start - min(steps)
        epochs.append({"number": number + 1, "start": start, "shift": shift})
        next_start = max(steps) + shift + 1
    return epochs


def _place_curve(curve: Curve, shifts: Mapping[int, int]) -> _ChartLine:
    points = zip(curve.epochs or repeat(0), curve.steps, curve.values, strict=False)
    replaced = [
        (attempt, [(step + shifts[epoch], value) for epoch, step, value in stretch])
        for attempt, stretch in curve.replaced
    ]
    return _ChartLine(
        curve.worker, [(step + shifts[epoch], y) for epoch, step, y in points], replaced
    )


def _build_band(lines: Sequence[_ChartLine]) -> dict[str, Any]:
    """Return the highest and the lowest point of each stretch of steps, with their workers."""
    span = max((line.points[-1][0] - line.points[0][0] for line in lines), default=0)
    stretch_length = span // _BAND_RESOLUTION + 1
    highest: dict[int, tuple[int, float, str]] = defaultdict(lambda: (0, -inf, ""))
    lowest: dict[int, tuple[int, float, str]] = defaultdict(lambda: (0, inf, ""))
    for line in lines:
        for x, value in chain(line.points, *(points for _, points in line.replaced)):
            if isfinite(value):
                stretch = x // stretch_length
                if value > highest[stretch][1]:
                    highest[stretch] = (x, value, line.worker)
                if value < lowest[stretch][1]:
                    lowest[stretch] = (x, value, line.worker)
    edges = {"highest": sorted(highest.values()), "lowest": sorted(lowest.values())}
    return {"count": len(lines), **edges}


def _find_non_finite(lines: Sequence[_ChartLine]) -> list[dict[str, Any]]:
    """Return where lines first become NaN or infinite. Only a replaced point has an `attempt`."""
    workers_by_place: dict[tuple[int, str, int | None], list[str]] = defaultdict(list)
    for line in lines:
        for attempt, points in (*line.replaced, (None, line.points)):
            bad_points = [(x, value) for x, value in points if not isfinite(value)]
            for x, value in bad_points[:1]:
                workers_by_place[x, str(value), attempt].append(line.worker)
    return [
        {"x": x, "y": text, "attempt": attempt, "workers": describe_names(workers)}
        for (x, text, attempt), workers in workers_by_place.items()
    ]
