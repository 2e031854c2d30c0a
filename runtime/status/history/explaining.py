"""Make the verdict on a job that has ended, from its outcome and its events (`event_log.py`)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

from msgspec.structs import replace

from runtime.base.messages import decode
from runtime.base.text.phrases import fold_names, format_duration
from runtime.base.user_program.user_code import is_user_file
from runtime.control.failures import HOST_LOST, Death
from runtime.diagnosis.verdicts import DEADLOCK_KINDS, MAX_NAME_RANGES, Culprit, Verdict
from runtime.diagnosis.worker_state import StackFrame
from runtime.errors import WireError
from runtime.status.history.event_log import JobEvent
from runtime.status.records import EndedJob, MissingJob
from runtime.status.report import Outcome, describe_cause

_STALL_VERDICTS = ("busy", "stall", "hang", *DEADLOCK_KINDS)
_RAISER_PATTERN = r"(?:\(raised in|\(\) failed in) (\S+)(?:\)\n\nRemote traceback:| on \S+ \(pid)"
"""How `RemoteError` and Ray's `RayTaskError` name the raiser, before they give its traceback."""
_FRAME_PATTERN = r'File "(.+)", line (\d+),? in (.+)(?:\n    (.+))?'
"""A frame of a traceback. `faulthandler` leaves out the last comma, and the code."""


def explain_end(end: EndedJob | MissingJob, events: Sequence[JobEvent]) -> Verdict:
    """Return the verdict on a job that does not answer. `events` may be incomplete."""
    if isinstance(end, MissingJob) and end.stage != "lost":
        # Do not call the job failed. It may still run, or only another launcher knows its outcome.
        if end.stage == "unknown" and (stall := _find_last_stall(events, None)):
            return replace(stall, notes=[f"this is its last verdict; {end.reason}", *stall.notes])
        return Verdict("none", summary=end.reason)
    if isinstance(end, MissingJob):
        outcome = Outcome(HOST_LOST, "its outcome is not known", detail=end.reason)
    else:
        outcome = end.outcome
    if not outcome.code:
        return Verdict("none", summary=outcome.summary)

    stall = _find_last_stall(events, end.at if isinstance(end, EndedJob) else None)
    if outcome.failures:
        return _explain_failure(outcome, stall)
    if stall is not None:
        note = f"the job has ended in this state: {outcome.summary} (exit code {outcome.code})"
        return replace(stall, notes=[note, *stall.notes])

    notes = [outcome.detail] if outcome.detail else []
    # Look in the events for a loss of the master, which the outcome does not always mention. Search
    # only after the last start of a worker, since the job has recovered from any earlier loss.
    recent = takewhile(lambda event: event.kind != "start", reversed(events))
    master_losses = [event.text for event in recent if event.kind == "cut off"]
    if master_losses:
        notes.insert(0, f"first failure: {master_losses[-1]}")
    return Verdict(
        "none" if outcome.was_stopped else "failed", summary=outcome.summary, notes=notes
    )


def _find_last_stall(events: Sequence[JobEvent], ended_at: float | None) -> Verdict | None:
    """Return the last verdict that the job stands still, unless it has got over that since."""
    stall = None
    seen_at = 0.0
    for event in events:
        if event.kind == "verdict" and event.verdict is not None:
            stall = event.verdict if event.verdict.verdict in _STALL_VERDICTS else None
            seen_at = event.at
        elif stall is not None and _ends_stall(event, stall):
            stall = None
    if stall is None or ended_at is None:
        return stall
    return _extend_stall(stall, max(0.0, ended_at - seen_at))


def _extend_stall(stall: Verdict, added_s: float) -> Verdict:
    """Return a stall with the times of the job's end. It was logged only when it was new."""
    waits = [replace(wait, seconds=wait.seconds + added_s) for wait in stall.waits]
    seconds = stall.seconds + added_s
    summary = stall.summary
    if stall.verdict not in DEADLOCK_KINDS:
        names = stall.roles or [culprit.worker for culprit in stall.culprits]
        who = fold_names(names, MAX_NAME_RANGES) or "the job"
        summary = f"no progress in {who} for {format_duration(seconds)}"
    if stall.verdict == "busy":
        summary += f"; at first: {stall.summary}"
    return replace(stall, waits=waits, seconds=seconds, summary=summary)


def _ends_stall(event: JobEvent, stall: Verdict) -> bool:
    """Return whether the job moves again, or whoever has held it up has a new process."""
    if event.kind == "moving again":
        return True
    # Accept "restart" too, since a long log has dropped its earlier "start" events.
    if event.kind not in ("start", "restart"):
        return False
    culprits = [culprit.worker for culprit in stall.culprits]
    if culprits:
        return event.worker in culprits
    return event.role in stall.roles


def _explain_failure(outcome: Outcome, stall: Verdict | None) -> Verdict:
    """Blame the first failure. If the job stood still when that happened, add what was seen."""
    first = outcome.failures[0]
    culprit = _blame_failure(first)
    verdict = Verdict("failed", [culprit], summary=outcome.summary, roles=[first.role])
    if raiser := _find_remote_raiser(first):
        verdict.culprits.insert(0, raiser)
    if outcome.detail:
        verdict.notes.append(outcome.detail)
    if stall is None:
        return verdict

    for seen in stall.culprits:
        if seen.worker == first.name and not first.error:
            # The worker has left no traceback, so take its place in the code from the stall's
            # verdict.
            detail = f"until then {', '.join(filter(None, (seen.state, seen.detail)))}"
            if first.hung_at is None:
                detail = f"{culprit.detail}; {detail}"
            verdict.culprits = [replace(seen, state=culprit.state, detail=detail)]
    verdict.waits = stall.waits
    verdict.seconds = stall.seconds
    return verdict


def _blame_failure(failure: Death) -> Culprit:
    """Return a worker that has failed as a culprit, with its line if the failure tells that."""
    culprit = Culprit(failure.name, failure.host, failure.pid or None, _name_end_state(failure))
    if failure.hung_at is not None:
        culprit.detail = failure.evidence
        file, _, line = failure.hung_at.rpartition(":")
        if line.isdecimal():
            culprit.file = file
            culprit.line = int(line)
        return culprit

    cause = describe_cause(failure) if failure.exception else failure.cause
    culprit.detail = "; ".join(filter(None, (cause, failure.evidence)))
    frames = (failure.error or failure.exit_trace).get("frames", ())
    with suppress(WireError):
        culprit.set_frames(decode(frames, tuple[StackFrame, ...]))
    if failure.signal and not frames:
        # `faulthandler` has printed the stack of the crash, with the innermost frame first.
        _, _, dump = "\n".join(failure.last_lines).partition("(most recent call first):")
        culprit.set_frames(_parse_user_frames(dump))
    return culprit


def _find_remote_raiser(failure: Death) -> Culprit | None:
    """Return the worker in which a `RemoteError` began, if one has ended the failed worker."""
    # An error that has passed through several workers has a part for each. The last part comes from
    # the worker that raised it first.
    *earlier_parts, last_part = re.split(_RAISER_PATTERN, failure.error.get("message", ""))
    # Keep only the first traceback of a chain. The errors that followed from it may have been
    # raised in another worker.
    remote_traceback, *_ = re.split(r"\n\n(?:During handling|The above exception)", last_part)
    frames = _parse_user_frames(remote_traceback)
    if not earlier_parts or not frames:
        return None
    raiser = Culprit(earlier_parts[-1], "", None, "raised the error")
    raiser.set_frames(frames[::-1])
    return raiser


def _parse_user_frames(text: str) -> tuple[StackFrame, ...]:
    return tuple(
        StackFrame(file, int(line), function, code, is_user=True)
        for file, line, function, code in re.findall(_FRAME_PATTERN, text)
        if is_user_file(file)
    )


def _name_end_state(failure: Death) -> str:
    if failure.hung_at is not None:
        return "hung"
    if failure.lost:
        return "lost"
    if failure.exception:
        return "crashed"
    if not failure.pid:
        return "not started"
    return "killed" if failure.signal else "exited"
