"""Turn a job's runs of equal pulses and its events into trace JSON, which Perfetto reads.

Each role is a process of the trace, and each worker a thread. The job's own events have a process
to themselves. Times are whole microseconds since the job's start.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from runtime.job.role_names import generalize_role
from runtime.status.history.event_log import JobEvent
from runtime.status.history.time_records import JobTimes, ProcessTime
from runtime.status.history.time_shares import (
    LOOP_KINDS,
    REDONE,
    START,
    describe_use,
    find_catch_up,
    find_start,
    link_to_predecessors,
)
from runtime.status.pulse import TimeUse
from runtime.status.records import JobRecord


class _Trace:
    """The events of a trace, with the numbers of its processes and threads."""

    def __init__(self, origin: float) -> None:
        self.events: list[dict[str, Any]] = []
        self._origin = origin
        self._ids: dict[tuple[str, str | None], int] = {}
        """By role and worker, and for the role itself by None. All differ, as those of Linux do."""
        self._track_ends: dict[str, int] = {}

    def add_slice(self, process: ProcessTime, use: TimeUse, begin: float, end: float) -> None:
        """Add a stretch of a worker's time. Those of one worker must come in their order."""
        # Slices must not overlap, even if a worker has moved to a host whose clock is behind.
        begin_us = max(self._convert(begin), self._track_ends.get(process.worker, 0))
        end_us = self._convert(end)
        if end_us <= begin_us:
            return
        self._track_ends[process.worker] = end_us
        kind, what = use
        fields = {"ph": "X", "name": describe_use(kind, what), "cat": kind, "ts": begin_us}
        fields |= {"dur": end_us - begin_us, "args": {"incarnation": process.incarnation}}
        self.events.append(fields | self._find_track(process.role, process.worker))

    def add_instant(self, event: JobEvent) -> None:
        """Add an event to the track of its worker, or else to that of the job."""
        if event.role and event.worker:
            track = self._find_track(event.role, event.worker)
        else:
            track = self._find_track("the job", "events")
        fields = {"ph": "i", "s": "t", "name": event.kind, "cat": "event"}
        details = {"ts": self._convert(event.at), "args": {"text": event.text}}
        self.events.append(fields | details | track)

    def _convert(self, moment: float) -> int:
        return max(round((moment - self._origin) * 1e6), 0)

    def _find_track(self, role: str, worker: str) -> dict[str, int]:
        role = generalize_role(role)
        if (role, None) not in self._ids:
            self._ids[role, None] = len(self._ids) + 1
            self._add_name("process_name", role, {"pid": self._ids[role, None]})
        is_new = (role, worker) not in self._ids
        thread = self._ids.setdefault((role, worker), len(self._ids) + 1)
        track = {"pid": self._ids[role, None], "tid": thread}
        if is_new:
            self._add_name("thread_name", worker, track)
        return track

    def _add_name(self, kind: str, name: str, track: dict[str, int]) -> None:
        self.events.append({"ph": "M", "name": kind, "args": {"name": name}, **track})


def build_timeline(job: JobRecord, times: JobTimes, events: Sequence[JobEvent]) -> dict[str, Any]:
    """Return the document of `why --timeline`."""
    processes = link_to_predecessors(times)
    # Sort by the name's length first, so that "trainer-2" comes before "trainer-10".
    processes.sort(key=lambda each: (each.role, len(each.worker), each.worker, each.began_at))

    trace = _Trace(job.started)
    for process in processes:
        for use, begin, end in _list_slices(process):
            trace.add_slice(process, use, begin, end)
    for event in events:
        trace.add_instant(event)
    return {"traceEvents": trace.events, "displayTimeUnit": "ms"}


def _list_slices(process: ProcessTime) -> Iterator[tuple[TimeUse, float, float]]:
    """Yield each use of a process with its beginning and its end. Some may be empty."""
    began_at, ready_at = find_start(process)
    yield START, began_at, ready_at

    caught_up_at = find_catch_up(process).until
    begin = process.runs_since
    for end, kind, what in process.runs:
        if kind in LOOP_KINDS and begin < caught_up_at:
            yield REDONE, begin, min(end, caught_up_at)
            begin = caught_up_at
        yield (kind, what), begin, end
        begin = end
