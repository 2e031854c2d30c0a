"""Make the verdict on a job that has ended, and sum up what has happened to a job before.

Both come from the job's events (`event_log.py`) and its outcome. Nothing here does I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from runtime.base.messages import decode
from runtime.control.failures import HOST_LOST, Death
from runtime.diagnosis.verdicts import Culprit, Verdict
from runtime.diagnosis.worker_state import StackFrame
from runtime.errors import WireError
from runtime.status.event_log import JobEvent
from runtime.status.non_finite import fold_non_finite_events
from runtime.status.records import EndedJob, MissingJob
from runtime.status.report import Outcome, describe_cause

_STALL_VERDICTS = ("busy", "hang", "mismatch", "deadlock")
_SIGNAL_EXIT_CODES = range(129, 160)
_ROUTINE_KINDS = ("start", "exit", "end", "gap")


def explain_end(end: EndedJob | MissingJob, events: Sequence[JobEvent]) -> Verdict:
    """Return the verdict on a job that has ended or is lost. `events` may be incomplete."""
    if isinstance(end, MissingJob):
        outcome = Outcome(HOST_LOST, "is lost", detail=end.reason)
    else:
        outcome = end.outcome
    if not outcome.code:
        return Verdict("none", summary=outcome.summary)

    stall = find_last_open_stall(events)
    stall_verdict = stall.verdict if stall else None
    if outcome.failures:
        return _explain_failure(outcome, stall_verdict)
    if stall_verdict is not None:
        note = f"the job has ended in this state: {outcome.reason}"
        return replace(stall_verdict, notes=[*stall_verdict.notes, note])

    was_stopped = outcome.code in _SIGNAL_EXIT_CODES
    notes = [outcome.detail] if outcome.detail else []
    return Verdict("none" if was_stopped else "failed", summary=outcome.summary, notes=notes)


def find_last_open_stall(events: Sequence[JobEvent]) -> JobEvent | None:
    """Return the event of the last verdict on a stall, unless the job has got over that stall."""
    stall = None
    for event in events:
        if event.kind == "verdict" and event.verdict is not None:
            stall = event if event.verdict.verdict in _STALL_VERDICTS else None
        elif stall is not None and _ends_stall(event, stall):
            stall = None
    return stall


def _ends_stall(event: JobEvent, stall: JobEvent) -> bool:
    """Return whether the job moves again, or whoever has held it up has a new process."""
    assert stall.verdict is not None
    if event.kind == "moving again":
        return True
    if event.kind != "start":
        return False
    culprits = [culprit.worker for culprit in stall.verdict.culprits]
    if culprits:
        return event.worker in culprits
    return event.role in stall.verdict.roles


def _explain_failure(outcome: Outcome, stall: Verdict | None) -> Verdict:
    """Blame the first failure. If the job stood still when that happened, add what was seen."""
    first = outcome.failures[0]
    culprit = _blame_failure(first)
    verdict = Verdict("failed", [culprit], summary=outcome.summary, roles=[first.role])
    if outcome.detail:
        verdict.notes.append(outcome.detail)
    if stall is None:
        return verdict

    for seen in stall.culprits:
        if seen.worker == first.name and not culprit.frames:
            # It was killed, so only the look at the hang knows where it was.
            verdict.culprits = [replace(seen, state=culprit.state, detail=culprit.detail)]
    verdict.waits = stall.waits
    verdict.seconds = stall.seconds
    return verdict


def _blame_failure(failure: Death) -> Culprit:
    cause = describe_cause(failure) if failure.error else failure.cause
    culprit = Culprit(
        worker=failure.name,
        host=failure.host,
        pid=failure.pid or None,
        state="lost with its host" if failure.lost else "failed",
        detail="; ".join(filter(None, (cause, failure.evidence))),
    )
    try:
        frames = decode(failure.error.get("frames", ()), tuple[StackFrame, ...])
    except WireError:
        return culprit
    if not frames:
        return culprit
    place = frames[0]
    return replace(
        culprit, file=place.file, line=place.line, function=place.function, frames=frames
    )


def list_notable_events(events: Sequence[JobEvent]) -> list[JobEvent]:
    """Return the events that may explain a job's state, with the oldest first.

    Metrics that are not finite are folded. A failure that has led to a restart is left out, since
    the restart names it.
    """
    restart_counts: dict[str, int] = defaultdict(int)
    notable = []
    for event in reversed(events):
        if event.kind == "restart":
            restart_counts[event.worker] += 1
        if event.kind == "death" and restart_counts[event.worker]:
            restart_counts[event.worker] -= 1
        elif event.kind not in (*_ROUTINE_KINDS, "not finite"):
            notable.append(event)
    notable.reverse()
    notable += fold_non_finite_events(event for event in events if event.kind == "not finite")
    return sorted(notable, key=lambda event: event.at)
