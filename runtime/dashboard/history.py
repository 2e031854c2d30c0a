"""Turn a job's events into a document, and into its workers' last states."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from runtime.base.text.phrases import fold_names
from runtime.control.summaries import LastReport
from runtime.dashboard.failures import FailureRow
from runtime.job import format_actor_name, parse_actor_name
from runtime.status.history.event_log import JobEvent
from runtime.status.records import EndedJob, JobRecord, MissingJob, WorkerStatus
from runtime.status.report import describe_cause

_MAX_EVENT_ROWS = 300
_MAX_NAME_RANGES = 8
_TROUBLE_KINDS = (
    "death",
    "thread died",
    "not finite",
    "host lost",
    "cut off",
    "verdict",
    "slow rank",
    "gap",
)
_LOW_PRIORITY_BY_KIND = {"start": -2, "exit": -2, "checkpoint": -2, "death": -1}
"""If there are too many rows, those of the lowest priority are left out. Other kinds have 0."""
_PHRASE_BY_ROUTINE_KIND = {"start": "have started", "exit": "have ended"}
"""The kinds of events that every worker has. Hundreds of them would bury the others."""
_STATE_BY_KIND = {"start": "exited", "exit": "exited", "death": "failed"}
"""The state of a worker in an ended job, by the kind of the last event about its process."""


def build_events(events: Sequence[JobEvent], failures: Sequence[FailureRow] = ()) -> dict[str, Any]:
    """Return the document `events.json`: the newest events and all failures, oldest first."""
    rows = []
    for kind, run in groupby(events, key=lambda event: event.kind):
        equal_events = list(run)
        workers = {event.worker for event in equal_events}
        if kind in _PHRASE_BY_ROUTINE_KIND and len(workers) > 1:
            text = f"{fold_names(workers, _MAX_NAME_RANGES)} {_PHRASE_BY_ROUTINE_KIND[kind]}"
            rows.append(_build_event_row(equal_events[-1], text))
        else:
            rows += [_build_event_row(event, event.text) for event in equal_events]
    priorities = [_LOW_PRIORITY_BY_KIND.get(row["kind"], 0) for row in rows]
    # Keep the rows with the highest priority. The sort is stable, so among rows of one priority the
    # oldest are dropped first.
    indexes = sorted(range(len(rows)), key=lambda index: priorities[index])
    shown_rows = [rows[index] for index in sorted(indexes[-_MAX_EVENT_ROWS:])]
    return {
        "events": shown_rows,
        "omitted": len(rows) - len(shown_rows),
        "failures": [failure._asdict() for failure in failures],
        "gaps": list(dict.fromkeys(event.text for event in events if event.kind == "gap")),
    }


def _build_event_row(event: JobEvent, text: str) -> dict[str, Any]:
    is_trouble = event.kind in _TROUBLE_KINDS
    return {"at": event.at, "kind": event.kind, "text": text, "is_trouble": is_trouble}


def rebuild_roles(
    job: JobRecord, end: EndedJob | MissingJob, events: list[JobEvent], reports: list[LastReport]
) -> dict[str, list[WorkerStatus]]:
    """Return the last status of each worker of a job that does not answer, by role."""
    state_by_kind = _STATE_BY_KIND | ({"start": "unknown"} if end.stage == "unknown" else {})
    # Start from the job's record, and apply the job's outcome after the events. Unlike the events,
    # the record and the outcome also cover the hosts whose files cannot be read.
    workers = {
        format_actor_name(role, rank): _make_ended_worker(role, rank, host.name)._replace(
            state=state_by_kind["start"],
            restart_count=host.since.get(format_actor_name(role, rank), 0),
        )
        for host in job.hosts
        for role, rank in host.ranks
    }

    for event in events:
        if event.kind in _STATE_BY_KIND:
            rank = parse_actor_name(event.worker).rank
            workers[event.worker] = _make_ended_worker(event.role, rank, event.host)._replace(
                state=state_by_kind[event.kind],
                exit_code=event.exit_code,
                restart_count=event.incarnation or 0,
                step=event.step,
                metrics=event.metrics,
            )

    failures = end.outcome.failures if isinstance(end, EndedJob) else ()
    for failure in failures:
        if failure.name in workers:
            worker = workers[failure.name]
            workers[failure.name] = worker._replace(
                state="failed",
                cause=describe_cause(failure),
                restart_count=max(worker.restart_count, failure.incarnation),
            )

    # A worker that was lost with its host has no event of its exit, and the events of earlier
    # releases lack the metrics. In both cases, take the reports that the history has.
    for report in reports:
        name = format_actor_name(report.role, report.rank)
        if name in workers and not workers[name].metrics:
            step = workers[name].step or report.step
            workers[name] = workers[name]._replace(step=step, metrics=report.metrics)

    roles: dict[str, list[WorkerStatus]] = {}
    for worker in sorted(workers.values(), key=lambda worker: worker.rank):
        roles.setdefault(worker.role, []).append(worker)
    return roles


def _make_ended_worker(role: str, rank: int, host: str) -> WorkerStatus:
    return WorkerStatus(
        name=format_actor_name(role, rank),
        role=role,
        rank=rank,
        host=host,
        pid=None,
        state="exited",
        exit_code=None,
        restart_count=0,
        last_heartbeat_s=None,
        step=None,
        stuck_s=None,
        cause="",
    )
