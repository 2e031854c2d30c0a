"""Turn the curves of a job's workers into the document for the page's charts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from runtime.base.text.phrases import format_duration
from runtime.status.history.curves import Curve, JobCurves
from runtime.status.rollout_metrics import is_rollout_metric

_MIN_MENTIONED_DELAY_S = 5.0


def build_charts(job_curves: JobCurves, delay_s: float = 0.0) -> dict[str, Any]:
    """Return the document `curves.json`, which has a chart for each metric of each role.

    The user's metrics come first. The runtime's own are folded away, and are left out while they
    are always zero. `delay_s` is how long the agents may wait before they store new points.
    """
    curves_by_chart: dict[tuple[str, str, str], list[Curve]] = defaultdict(list)
    for curve in sorted(job_curves.curves, key=lambda curve: (curve.role, curve.rank)):
        if curve.values:
            curves_by_chart[curve.role, curve.metric, curve.axis].append(curve)

    user_charts = []
    runtime_charts = []
    for (role, metric, axis), curves in curves_by_chart.items():
        chart = {"role": role, "metric": metric, "axis": axis, **_lay_out_lines(curves)}
        if not is_rollout_metric(metric):
            user_charts.append(chart)
        elif any(any(curve.values) for curve in curves):
            runtime_charts.append(chart | {"is_folded": True})

    notes = list(job_curves.problems)
    if job_curves.omitted:
        notes.append("Of each role, the lowest ranks are drawn, and those that have the extremes.")
    if curves_by_chart and delay_s >= _MIN_MENTIONED_DELAY_S:
        notes.append(f"The charts are up to {format_duration(delay_s)} behind the job.")
    return {"charts": user_charts + runtime_charts, "notes": notes}


def _lay_out_lines(curves: Sequence[Curve]) -> dict[str, Any]:
    """Return a chart's lines, with its epochs side by side on one axis.

    A point's position is its step plus the `shift` of its epoch.
    """
    points_by_worker = {curve.worker: curve.list_points() for curve in curves}
    steps_by_epoch: dict[int, list[int]] = defaultdict(list)
    for points in points_by_worker.values():
        for point in points:
            steps_by_epoch[point.epoch].append(point.step)

    epochs = []
    shifts = {}
    next_start = None
    for number, steps in sorted(steps_by_epoch.items()):
        start = min(steps) if next_start is None else next_start
        shifts[number] = start - min(steps)
        epochs.append({"number": number + 1, "start": start, "shift": shifts[number]})
        next_start = max(steps) + shifts[number] + 1

    lines = []
    for worker, points in points_by_worker.items():
        placed = [(point.step + shifts[point.epoch], point.value) for point in points]
        lines.append({"worker": worker, "points": placed})
    return {"epochs": epochs, "lines": lines}
