"""Find a job's last reports and checkpoints in its history, if its master could not store them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from runtime.control.failures import HOST_LOST
from runtime.control.summaries import CheckpointStatus, LastReport, choose_last_report
from runtime.status.history.curves import Curve
from runtime.status.history.event_log import JobEvent
from runtime.status.records import EndedJob, MissingJob


def lacks_progress(end: EndedJob | MissingJob) -> bool:
    """Return whether a job has lost a host, whose workers and master could report nothing."""
    if isinstance(end, MissingJob):
        return True
    return end.code == HOST_LOST or any(failure.lost for failure in end.outcome.failures)


def add_recalled_progress[EndT: EndedJob | MissingJob](
    end: EndT, events: Sequence[JobEvent], curves: Sequence[Curve], now: float
) -> EndT:
    """Return a job's end with the last report and checkpoint of each role that it lacks."""
    reports = _recall_reports(curves)
    if isinstance(end, MissingJob):
        checkpoints = _recall_checkpoints(events, now)
        return cast(EndT, end._replace(last_checkpoints=checkpoints, last_reports=reports))
    outcome = end.outcome
    reports_by_role = {report.role: report for report in reports}
    for report in outcome.last_reports:
        recalled = reports_by_role.get(report.role, report)
        # The outcome's report of the same rank is newer than the curves, unless it is that of an
        # earlier process.
        is_older = (report.step or 0) < (recalled.step or 0)
        pair = (report, recalled) if is_older else (recalled, report)
        reports_by_role[report.role] = choose_last_report(*pair)
    outcome = replace(
        outcome,
        last_checkpoints=outcome.last_checkpoints or _recall_checkpoints(events, end.at),
        last_reports=tuple(reports_by_role.values()),
    )
    return cast(EndT, end._replace(outcome=outcome))


def _recall_checkpoints(events: Sequence[JobEvent], now: float) -> tuple[CheckpointStatus, ...]:
    """Return the last checkpoint of each role, with its age at `now`."""
    checkpoints = {
        event.role: CheckpointStatus(event.role, event.step, event.path, now - event.at)
        for event in events
        if event.kind == "checkpoint" and event.step is not None
    }
    return tuple(checkpoints.values())


def recall_worker_reports(curves: Sequence[Curve]) -> list[LastReport]:
    """Return the last report of each worker that has curves."""
    curves_by_worker: dict[tuple[str, int], list[Curve]] = defaultdict(list)
    for curve in curves:
        curves_by_worker[curve.role, curve.rank].append(curve)

    reports = []
    for (role, rank), own_curves in curves_by_worker.items():
        incarnation = max(curve.incarnation for curve in own_curves)
        current = [curve for curve in own_curves if curve.incarnation == incarnation]
        step = max((curve.steps[-1] for curve in current if curve.axis == "step"), default=None)
        metrics = {curve.metric: curve.values[-1] for curve in current}
        reports.append(LastReport(role, rank, step, metrics))
    return reports


def _recall_reports(curves: Sequence[Curve]) -> tuple[LastReport, ...]:
    """Return the last report of each role that has curves."""
    reports: dict[str, LastReport] = {}
    for report in recall_worker_reports(curves):
        reports[report.role] = choose_last_report(reports.get(report.role, report), report)
    return tuple(reports.values())
