"""Combine a job's status and its verdict into the document for the upper half of the page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from runtime.base.text.phrases import fold_names
from runtime.base.text.shell_words import quote_word
from runtime.base.wait_records import QueueLevel
from runtime.dashboard.usage import UsageDescriber
from runtime.diagnosis.slowness.slow_ranks import describe_slow_rank
from runtime.diagnosis.stall_notices import describe_state
from runtime.diagnosis.verdicts import Verdict, WorkerWait
from runtime.status.highlights import describe_call, describe_version, list_highlights
from runtime.status.records import JobStatus, WorkerStatus
from runtime.status.report import SIGNAL_EXIT_CODES

_ENDED_STAGES = ("finished", "failed", "lost", "ended")
_MAX_NAME_RANGES = 6
_MAX_STANDING_NOTES = 3
_MIN_SHOWN_WAIT_S = 5.0
"""Shorter waits are a part of every step. Showing them would make a healthy job flicker."""
_TITLE_AND_TONE_BY_VERDICT = {
    "busy": ("Busy", "warn"),
    "slow": ("Slow", "warn"),
    "stall": ("Stalled", "warn"),
    "hang": ("Hang", "bad"),
    "mismatch": ("Mismatch", "bad"),
    "deadlock": ("Deadlock", "bad"),
    "failed": ("Failed", "bad"),
}
_TONE_BY_STAGE = {"running": "good", "finished": "good", "failed": "bad", "lost": "bad"}
_CULPRIT_CONDITION_BY_VERDICT = {
    "busy": "busy",
    "stall": "standing",
    "slow": "slow",
    "failed": "failed",
}


@dataclass(frozen=True)
class JobSnapshot:
    """What is known of a job at one moment."""

    status: JobStatus
    verdict: Verdict
    queues: Sequence[QueueLevel] = ()
    problems: Sequence[str] = ()
    """Sentences that say which parts could not be fetched."""
    time_notes: Sequence[str] = ()
    """Sentences that say where each role's time has gone."""
    ending: Sequence[tuple[str, str]] = ()
    """Labels and texts that say how far an ended job has come, and how it was launched."""
    log_folder: str = ""
    """The folder by which commands must name the job, if they cannot find it by its id."""

    @property
    def workers(self) -> list[WorkerStatus]:
        """Return the workers of all roles."""
        return list(chain.from_iterable(self.status.roles.values()))

    @property
    def has_ended(self) -> bool:
        """Return whether the job is over."""
        return self.status.stage in _ENDED_STAGES


def build_overview(snapshot: JobSnapshot, now: float) -> dict[str, Any]:
    """Return the document `overview.json`. `now` is in seconds since the epoch."""
    status = snapshot.status
    job = {
        "id": status.job_id,
        "argument": quote_word(snapshot.log_folder or status.job_id),
        "name": status.name or status.job_id,
        "stage": status.stage,
        "stage_age_s": now - status.since if status.since else None,
        "has_ended": snapshot.has_ended,
        "was_stopped": status.exit_code in SIGNAL_EXIT_CODES
        and snapshot.verdict.verdict != "failed",
        "exit_code": status.exit_code,
        "restarts": status.restarts,
    }
    waits = _list_waits(snapshot)
    conditions = _choose_conditions(snapshot, waits)
    usage = UsageDescriber(status)
    versions = _list_versions_by_worker(status)
    workers = [
        {
            **worker._asdict(),
            "condition": conditions[worker.name],
            "gpu_bars": usage.describe_gpus(worker),
            "versions": versions.get(worker.name, []),
            "oldest_call": describe_call(worker),
        }
        for worker in snapshot.workers
    ]
    return {
        "job": job,
        "headline": _build_headline(snapshot),
        "culprits": snapshot.verdict.culprits,
        "workers": workers,
        "usage": usage.build_table(),
        "usage_workers": [[each.name for each in row] for row in usage.group_workers()],
        "highlights": list_highlights(status),
        "ending": snapshot.ending,
        "waits": _group_waits(waits),
        "queues": [_describe_queue(queue) for queue in snapshot.queues],
    }


def _build_headline(snapshot: JobSnapshot) -> dict[str, Any]:
    """Return the verdict's title, its tone (which gives the colour), its summary and its notes."""
    status = snapshot.status
    verdict = snapshot.verdict
    title = status.stage.capitalize()
    tone = _TONE_BY_STAGE.get(status.stage, "plain")
    in_phases = {worker.name for worker in snapshot.workers if worker.phase}
    culprits = {culprit.worker for culprit in verdict.culprits}
    # A phase that has outlasted its timeout is not excused here, since its verdict is "hang".
    if verdict.verdict in ("stall", "busy") and culprits and culprits <= in_phases:
        title, tone = "In a phase", "good"
    elif verdict.verdict != "none" and status.stage not in ("finished", "lost", "unknown"):
        title, tone = _TITLE_AND_TONE_BY_VERDICT[verdict.verdict]
        if snapshot.has_ended and verdict.verdict != "failed":
            title = f"Ended: {verdict.verdict}"
    elif status.stage == "failed":
        # A job that counts as failed, although the diagnosis has found nothing wrong, has been
        # stopped by somebody.
        title, tone = "Stopped", "plain"

    first_culprits = verdict.culprits[:1]
    notes = [f"{each.worker} is inside {each.inside}" for each in first_culprits if each.inside]
    notes += verdict.notes
    for worker in verdict.also_standing[:_MAX_STANDING_NOTES]:
        notes.append(f"{worker.worker} has stalled too ({describe_state(worker)})")
    slow_rank_notes = map(describe_slow_rank, verdict.slow_ranks)
    notes += [note for note in slow_rank_notes if note != verdict.summary]
    is_reason_shown = any(status.reason in text for text in (verdict.summary, *notes))
    if status.reason and not is_reason_shown and not snapshot.has_ended:
        notes.append(status.reason)
    notes += [f"{host.host}: {host.problem}" for host in status.hosts if host.problem]
    notes += snapshot.problems
    notes += snapshot.time_notes
    # The title stands before the summary, so "failed after 2 restarts" must not repeat it.
    first_word, _, rest = verdict.summary.partition(" ")
    summary = rest if first_word == title.lower() else verdict.summary
    return {"title": title, "tone": tone, "summary": summary, "notes": notes}


def _list_versions_by_worker(status: JobStatus) -> dict[str, list[str]]:
    """Return a text for each model that a worker receives, by the worker's name."""
    versions = defaultdict[str, list[str]](list)
    for weights in status.weights:
        for replica in weights.replicas:
            for name in replica.workers:
                versions[name].append(f"{weights.name!r}: {describe_version(replica)}")
    return versions


def _list_waits(snapshot: JobSnapshot) -> list[WorkerWait]:
    """Return the waits of the verdict, and the other workers' long waits that the status shows."""
    # Add the other workers' long waits from the status. The verdict on a stall has only the waits
    # that lead from the stalled roles to the culprit.
    explained = {wait.worker for wait in snapshot.verdict.waits}
    long_waits = [
        WorkerWait(worker.name, "other", worker.waits_for, list(worker.waits_on), worker.wait_s)
        for worker in snapshot.workers
        if worker.wait_s is not None and worker.wait_s >= _MIN_SHOWN_WAIT_S
    ]
    return [*snapshot.verdict.waits, *(wait for wait in long_waits if wait.worker not in explained)]


def _choose_conditions(snapshot: JobSnapshot, waits: Sequence[WorkerWait]) -> dict[str, str]:
    """Return the word that gives each worker's square its colour and sign, by the worker's name."""
    verdict = snapshot.verdict
    silent_hosts = {host.host for host in snapshot.status.hosts if host.problem}
    conditions = {each.name: _describe_process(each, silent_hosts) for each in snapshot.workers}

    # Mark only running workers as waiting or slow. The verdict can be older than the status, so it
    # may name workers that have ended since.
    findings = {wait.worker: "waiting" for wait in waits}
    findings |= {rank.worker: "slow" for rank in verdict.slow_ranks}
    for name, finding in findings.items():
        if conditions.get(name) == "running":
            conditions[name] = finding
    condition = _CULPRIT_CONDITION_BY_VERDICT.get(verdict.verdict, "culprit")
    for culprit in verdict.culprits:
        if condition not in ("standing", "busy") or conditions.get(culprit.worker) != "phase":
            conditions[culprit.worker] = condition
    return conditions


def _describe_process(worker: WorkerStatus, silent_hosts: Collection[str]) -> str:
    """Return the condition of a worker about which the verdict says nothing."""
    if worker.state == "failed":
        return "failed"
    if worker.state == "exited":
        return "ended"
    if worker.state == "unknown" or worker.host in silent_hosts:
        return "unknown"
    if worker.state != "running":
        return "starting"
    return "phase" if worker.phase else "running"


def _group_waits(waits: Sequence[WorkerWait]) -> list[dict[str, Any]]:
    """Return one row for all workers that wait for the same thing, with the largest group first."""
    groups: dict[object, list[WorkerWait]] = defaultdict(list)
    for wait in waits:
        groups[wait.what, wait.detail, frozenset(wait.on), wait.frame].append(wait)
    return [
        {
            "waiters": describe_names({wait.worker for wait in group}),
            "on": describe_names(group[0].on),
            "what": f"{group[0].what} {group[0].detail}".rstrip(),
            "frame": group[0].frame,
            "seconds": max(wait.seconds for wait in group),
        }
        for group in sorted(groups.values(), key=len, reverse=True)
    ]


def _describe_queue(queue: QueueLevel) -> dict[str, Any]:
    return {
        "name": queue.name,
        "size": queue.size,
        "capacity": queue.capacity,
        "drops": queue.describe_drops(),
        "producers": describe_names(queue.producers),
        "consumers": describe_names(queue.consumers),
    }


def describe_names(names: Collection[str]) -> dict[str, Any]:
    """Return the folded names of some workers and their count. The page links a single one."""
    return {"text": fold_names(names, _MAX_NAME_RANGES), "count": len(names)}
