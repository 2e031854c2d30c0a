"""Keep the step and the metrics that each role has reported last, for the report of the job."""

from __future__ import annotations

from runtime.control.membership.messages import ReportExit
from runtime.control.membership.records import Actor
from runtime.control.membership.state import JobState
from runtime.control.summaries import LastReport, choose_last_report

_MAX_ROLES = 64
"""So many roles keep their last report. A driver may make new roles for ever."""


def record_last_report(job: JobState, actor: Actor, exit_report: ReportExit) -> None:
    """Remember what a process had reported when it exited, if that stands for its role."""
    if exit_report.last_step is None and not exit_report.metrics:
        return
    report = LastReport(actor.role, actor.rank, exit_report.last_step, exit_report.metrics)
    earlier = job.last_reports.pop(actor.role, report)
    job.last_reports[actor.role] = choose_last_report(earlier, report)
    if len(job.last_reports) > _MAX_ROLES:
        del job.last_reports[next(iter(job.last_reports))]
