"""Present the answer of `peer-runtime why` as text and as JSON: the verdict, and the job's past."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
from itertools import groupby
from typing import Any, NamedTuple

from msgspec.structs import replace

from runtime.base.messages import encode
from runtime.base.text.columns import clip, count_columns, wrap
from runtime.base.text.phrases import fold_names
from runtime.diagnosis.escaping import escape_for_terminal
from runtime.diagnosis.screens import MAX_SLOW_RANKS, WIDTH, format_why
from runtime.diagnosis.verdicts import Verdict
from runtime.status.history.event_log import JobEvent
from runtime.status.history.loop_limits import NOTABLE_SHARE
from runtime.status.history.non_finite import fold_non_finite_events
from runtime.status.history.time_records import JobTimes
from runtime.status.history.time_shares import build_time_document, describe_times
from runtime.status.records import EndedJob, JobRecord, MissingJob
from runtime.status.screens import format_copyable_rows, list_progress_rows, to_json_data

_ROUTINE_KINDS = ("start", "exit", "checkpoint", "end", "gap")
_ALWAYS_SHOWN_KINDS = ("not finite", "thread died")
"""These harm a job without stopping it, so the first of each kind is shown however old it is."""
_MAX_SHOWN_EVENTS = 10
_MAX_SHOWN_GAPS = 3
_MAX_LINES_PER_EVENT = 2
_MAX_NAME_RANGES = 4
_MAX_ROLE_WIDTH = 24


class WhyAnswer(NamedTuple):
    """All that `why` has found out about a job."""

    job: JobRecord
    verdict: Verdict
    events: Sequence[JobEvent]
    end: EndedJob | MissingJob | None = None
    """How the job has ended, or None if it runs."""
    times: JobTimes = JobTimes([], [])


def build_document(answer: WhyAnswer) -> dict[str, Any]:
    """Return the document of `why --json`: the verdict's fields, and those about the job."""
    end = answer.end
    known = end.outcome if isinstance(end, EndedJob) else end
    non_finite = [
        {
            "worker": event.worker,
            "incarnation": event.incarnation,
            "metric": event.metric,
            "step": event.step,
            "value": event.value,
        }
        for event in answer.events
        if event.kind == "not finite"
    ]
    return {
        **encode(answer.verdict),
        "job_id": answer.job.job_id,
        "name": answer.job.name,
        "stage": "running" if end is None else end.stage,
        "exit_code": end.code if isinstance(end, EndedJob) else None,
        "last_reports": to_json_data(known.last_reports) if known else [],
        "checkpoints": to_json_data(known.last_checkpoints) if known else [],
        "non_finite": non_finite,
        "time": build_time_document(answer.times),
        "events": [encode(_drop_waits(event)) for event in answer.events],
    }


def _drop_waits(event: JobEvent) -> JobEvent:
    """Leave out the waits of an earlier verdict, of which a large job has thousands."""
    if event.verdict is None:
        return event
    return replace(event, verdict=replace(event.verdict, waits=[]))


def format_answer(answer: WhyAnswer) -> str:
    """Return the text of `why`, without a line break at its end."""
    lines = [format_why(answer.verdict, f"job {answer.job.job_id} ({answer.job.name})")]

    progress_rows = list_progress_rows(answer.end) if answer.end else []
    if progress_rows:
        lines += ["", *format_copyable_rows(progress_rows)]

    time_lines = format_times(answer.times, min_lost_share=0)
    if time_lines:
        lines += ["", *time_lines]

    events = _list_notable_events(_drop_repeated_slow_ranks(answer.events, answer.verdict))
    if events:
        lines += ["", "events"]
        lines += _format_events(events)

    gaps = list(dict.fromkeys(event.text for event in answer.events if event.kind == "gap"))
    if gaps:
        lines.append("")
    for text in gaps[:_MAX_SHOWN_GAPS]:
        lines += _format_row("incomplete  ", text)
    if len(gaps) > _MAX_SHOWN_GAPS:
        lines += _format_row("incomplete  ", _describe_hidden(len(gaps) - _MAX_SHOWN_GAPS))
    return "\n".join(lines)


def format_times(times: JobTimes, min_lost_share: float = NOTABLE_SHARE) -> list[str]:
    """Return the lines that say where each role's time has gone, or none if that is not known."""
    rows = [
        (clip(escape_for_terminal(label), _MAX_ROLE_WIDTH), escape_for_terminal(text))
        for label, text in describe_times(times, min_lost_share)
    ]
    if not rows:
        return []
    label_width = max(count_columns(label) for label, _ in rows)
    lines = ["where the time went"]
    for label, text in rows:
        for line in _wrap_between_shares(text, WIDTH - label_width - 4):
            padding = " " * (label_width - count_columns(label))
            lines.append(f"  {label}{padding}  {line}")
            label = ""
    return lines


def _wrap_between_shares(text: str, width: int) -> list[str]:
    """Break a sentence into lines, so that each share stays beside its words."""
    first, *shares = re.split(r"(?<=,) (?=\d+ % )", text)
    lines = [first]
    for share in shares:
        longer = f"{lines[-1]} {share}"
        if count_columns(longer) <= width:
            lines[-1] = longer
        else:
            lines.append(share)
    return [part for line in lines for part in wrap(line, width)]


def _drop_repeated_slow_ranks(events: Sequence[JobEvent], verdict: Verdict) -> list[JobEvent]:
    """Keep only the last event about each slow rank, and none about those of the verdict."""
    named = {rank.worker for rank in verdict.slow_ranks[:MAX_SLOW_RANKS]}
    last_events = {event.worker: event for event in events if event.kind == "slow rank"}
    return [
        event
        for event in events
        if event.kind != "slow rank"
        or (event.worker not in named and event is last_events[event.worker])
    ]


def _list_notable_events(events: Sequence[JobEvent]) -> list[JobEvent]:
    """Return the events that may explain a job's state, folded over workers."""
    # Leave out a death that has caused a restart, since the restart's event already names it.
    named_deaths = {
        ("death", event.worker, event.incarnation) for event in events if event.kind == "restart"
    }
    others = [
        event
        for event in events
        if event.kind not in (*_ROUTINE_KINDS, "not finite")
        and (event.kind, event.worker, event.incarnation) not in named_deaths
    ]
    notable = []
    for kind, run in groupby(others, lambda event: event.kind):
        if kind == "death":
            notable.append(_fold_deaths(list(run)))
        else:
            notable += run
    notable += fold_non_finite_events(event for event in events if event.kind == "not finite")
    return sorted(notable, key=lambda event: event.at)


def _fold_deaths(deaths: Sequence[JobEvent]) -> JobEvent:
    """Return one event for deaths that have followed one another, as those of a gang do."""
    first, *later = deaths
    if not later:
        return first
    names = fold_names((death.worker for death in later), _MAX_NAME_RANGES)
    return replace(first, text=f"{clip(first.text, WIDTH)}; also failed: {names}")


def _format_events(events: Sequence[JobEvent]) -> list[str]:
    """Return the lines of the last events, after the first of each kind that is always shown."""
    shown = list(events[-_MAX_SHOWN_EVENTS:])
    earlier = events[:-_MAX_SHOWN_EVENTS]
    first_by_kind: dict[str, JobEvent] = {}
    for event in earlier:
        if event.kind in _ALWAYS_SHOWN_KINDS:
            first_by_kind.setdefault(event.kind, event)

    lines = [line for event in first_by_kind.values() for line in _format_event(event)]
    hidden_count = len(earlier) - len(first_by_kind)
    if hidden_count:
        lines.append(f"  {_describe_hidden(hidden_count)}")
    for event in shown:
        lines += _format_event(event)
    return lines


def _format_event(event: JobEvent) -> list[str]:
    return _format_row(f"  {datetime.fromtimestamp(event.at):%b %d %H:%M:%S}  ", event.text)


def _format_row(label: str, text: str) -> list[str]:
    """Escape `text`, and wrap it into a column to the right of `label`."""
    width = WIDTH - len(label)
    first, *others = wrap(escape_for_terminal(text), width)
    if len(others) >= _MAX_LINES_PER_EVENT:
        last = _MAX_LINES_PER_EVENT - 2
        others[last:] = [clip(" ".join(others[last:]), width)]
    return [label + first, *(" " * len(label) + line for line in others)]


def _describe_hidden(count: int) -> str:
    return f"… {count} more, which `why --json` lists"
