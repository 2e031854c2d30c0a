"""Find a job's last reports and checkpoints in its history, if its master could not store them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from runtime.base.text.phrases import format_duration
from runtime.control.failures import HOST_LOST
from runtime.control.summaries import CheckpointStatus, LastReport, choose_last_report
from runtime.job import parse_actor_name
from runtime.status.history.curves import Curve
from runtime.status.history.event_log import JobEvent
from runtime.status.history.time_records import JobTimes
from runtime.status.history.time_shares import find_highest_step
from runtime.status.records import EndedJob, MissingJob


def lacks_progress(end: EndedJob | MissingJob) -> bool:
    """Return whether a job has lost a host, whose workers and master could report nothing."""
    if isinstance(end, MissingJob):
        return True
    return end.code == HOST_LOST or any(failure.lost for failure in end.outcome.failures)


def add_recalled_progress[EndT: EndedJob | MissingJob](
    end: EndT, events: Sequence[JobEvent], curves: Sequence[Curve], times: JobTimes, now: float
) -> EndT:
    """Return a job's end with the last report and checkpoint of each role that it lacks."""
    reports_by_role: dict[str, LastReport] = {}
    for report in recall_worker_reports(events, curves, times):
        earlier = reports_by_role.get(report.role, report)
        reports_by_role[report.role] = choose_last_report(earlier, report)
    checkpoints = _recall_checkpoints(events, now if isinstance(end, MissingJob) else end.at)
    for role, step, _, _ in checkpoints:
        reports_by_role.setdefault(role, LastReport(role, 0, step, {}))
    if isinstance(end, MissingJob):
        moments = [event.at for event in events if event.kind != "gap"]
        moments += [process.counted_until for process in times.processes]
        reason = end.reason
        if moments and end.stage == "unknown":
            reason += f"; the job last wrote its history {format_duration(now - max(moments))} ago"
        reports = tuple(reports_by_role.values())
        return cast(EndT, MissingJob(end.stage, reason, end.quorum_lost, checkpoints, reports))
    outcome = end.outcome
    for report in outcome.last_reports:
        recalled = reports_by_role.get(report.role, report)
        # The outcome's report of the same rank is newer than the curves, unless it is that of an
        # earlier process.
        is_older = (report.step or 0) < (recalled.step or 0)
        pair = (report, recalled) if is_older else (recalled, report)
        reports_by_role[report.role] = choose_last_report(*pair)
    outcome = replace(
        outcome,
        last_checkpoints=outcome.last_checkpoints or checkpoints,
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


def recall_worker_reports(
    events: Sequence[JobEvent], curves: Sequence[Curve], times: JobTimes
) -> list[LastReport]:
    """Return the last report of each worker that has reported a step or a metric."""
    reports: dict[tuple[str, int], LastReport] = {}  # The keys are a worker and its incarnation.
    for curve in curves:
        blank = LastReport(curve.role, curve.rank, None, {})
        report = reports.get((curve.worker, curve.incarnation), blank)
        report.metrics[curve.metric] = curve.values[-1]
        step = find_highest_step(report.step, curve.steps[-1] if curve.axis == "step" else None)
        reports[curve.worker, curve.incarnation] = report._replace(step=step)
    for process in times.processes:
        if process.last_step is not None:
            blank = LastReport(*parse_actor_name(process.worker), None, {})
            report = reports.get((process.worker, process.incarnation), blank)
            step = find_highest_step(report.step, process.last_step)
            reports[process.worker, process.incarnation] = report._replace(step=step)

    # Raise each step to that of the role's last checkpoint. A commit is logged at once, whereas
    # the curves and the times are stored only now and then.
    saved_steps = {
        checkpoint.role: checkpoint.step
        for checkpoint in _recall_checkpoints(events, 0.0)
        if not _has_own_numbering(checkpoint.role, events, times)
    }
    newest = {worker: report for (worker, _), report in sorted(reports.items())}
    return [
        report._replace(step=find_highest_step(report.step, saved_steps.get(report.role)))
        for report in newest.values()
    ]


def _has_own_numbering(role: str, events: Sequence[JobEvent], times: JobTimes) -> bool:
    """Return whether a role's checkpoints are not numbered by its steps, but by samples, say.

    That is proven if the role has reported a step below a checkpoint that it had committed before.
    """
    processes = [process for process in times.processes if process.role == role]
    newest = max(processes, key=lambda process: process.last_step_after, default=None)
    if newest is None or newest.last_step is None:
        return False
    earlier_events = [event for event in events if event.at < newest.last_step_after]
    checkpoints = _recall_checkpoints(earlier_events, 0.0)
    return any(each.role == role and each.step > newest.last_step for each in checkpoints)
