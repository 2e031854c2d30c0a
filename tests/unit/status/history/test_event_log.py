"""The event log as a stored format, and its writer on disks that are full or stuck."""

from __future__ import annotations

import asyncio
import json
import os
import threading
from pathlib import Path

import pytest

from runtime.dashboard.history import build_events
from runtime.diagnosis.verdicts import Culprit, Verdict, WorkerWait
from runtime.status.history import event_log
from runtime.status.history.event_log import (
    EventLog,
    JobEvent,
    append_events,
    merge_events,
    parse_events,
)

FORMAT_1 = (
    b'{"format": 1, "kind": "not finite", "text": "loss became NaN at step 9 in t-0", "at": 1.5, '
    b'"worker": "t-0", "role": "t", "host": "h1", "incarnation": 0, "step": 9, "metric": "loss", '
    b'"value": "nan"}\n'
    b'{"format": 1, "kind": "verdict", "text": "no progress", "at": 2.5, "verdict": {"verdict": '
    b'"hang", "culprits": [{"worker": "t-1", "host": "h2", "pid": 7, "state": "asleep"}]}}\n'
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history" / "agent.events.jsonl"


def read_events(path: Path) -> list[JobEvent]:
    return parse_events(path.read_bytes())


def read_texts(path: Path) -> list[str]:
    return [event.text for event in read_events(path)]


def test_a_file_of_format_1_is_read() -> None:
    nan, hang = parse_events(FORMAT_1)
    assert (nan.at, nan.worker, nan.metric, nan.step, nan.value) == (1.5, "t-0", "loss", 9, "nan")
    assert hang.verdict == Verdict("hang", [Culprit("t-1", "h2", 7, "asleep")])


def test_what_a_later_version_adds_is_read_as_far_as_possible() -> None:
    lines = [
        {"format": 1, "kind": "eclipse", "text": "a new kind", "at": 1, "moon": "full"},
        {"format": 1, "kind": "verdict", "text": "new", "at": 2, "verdict": {"verdict": "odd"}},
        {"format": 2, "what": "anything"},
    ]
    events = parse_events("\n".join(map(json.dumps, lines)).encode())
    assert [(event.kind, event.verdict) for event in events] == [
        ("eclipse", None),
        ("verdict", None),
        ("gap", None),
    ]
    assert "later version" in events[-1].text


@pytest.mark.parametrize("junk", [b"", b"\0\0\0", b"\xff", b"[]", b"3", b"null", b'{"format": 1}'])
def test_a_line_that_is_no_event_is_skipped(junk: bytes) -> None:
    assert parse_events(junk + b"\n" + FORMAT_1) == parse_events(FORMAT_1)


def test_a_torn_line_spoils_neither_the_lines_before_nor_those_after(path: Path) -> None:
    path.parent.mkdir()
    path.write_bytes(FORMAT_1[:-20])
    assert read_texts(path) == ["loss became NaN at step 9 in t-0"]
    append_events(str(path), [JobEvent("end", "a\nb \udce9 \u2028")])
    assert read_texts(path)[1:] == ["a\nb \udce9 \u2028"]


def test_a_long_log_keeps_its_beginning_and_its_end(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_log, "MAX_FILE_BYTES", 8000)
    for number in range(500):
        append_events(str(path), [JobEvent("start", str(number), at=number + 1)])
        assert path.stat().st_size <= 8000
    events = merge_events([parse_events(path.read_bytes())])
    [gap] = [index for index, event in enumerate(events) if event.kind == "gap"]
    assert [int(event.text) for event in events[:gap]] == list(range(gap))
    last = [int(event.text) for event in events[gap + 1 :]]
    assert last == list(range(500 - len(last), 500))
    assert min(gap, len(last)) > 10


def test_a_huge_verdict_is_stored_without_its_waits(path: Path) -> None:
    names = [f"trainer-{rank}" for rank in range(256)]
    waits = [WorkerWait(name, "collective", "barrier #3", names, 1.0) for name in names]
    verdict = Verdict("deadlock", [Culprit("trainer-0", "h1", 1, "asleep")], waits)
    append_events(str(path), [JobEvent("verdict", "deadlock", verdict=verdict)])
    [event] = parse_events(path.read_bytes())
    assert event.verdict is not None
    assert (event.verdict.culprits, event.verdict.waits) == (verdict.culprits, [])
    assert "too large" in event.verdict.notes[-1]


def test_a_host_that_two_masters_have_logged_as_lost_is_listed_once() -> None:
    first = [JobEvent("host lost", "h3", at=1, node=2), JobEvent("start", "b", at=5)]
    second = [JobEvent("host lost", "h3", at=3, node=2), JobEvent("host lost", "h3", at=4, node=3)]
    assert [event.at for event in merge_events([second, first])] == [1, 4, 5]


async def test_events_get_the_time_of_the_jobs_clock(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_log, "_FLUSH_TIMEOUT_S", 30)  # The disk may be busy.
    async with EventLog(str(path), clock_ahead_s=3600) as log:
        before = EventLog().read_job_clock()
        log.append(JobEvent("start", "corrected by the launcher"))
        after = EventLog().read_job_clock()
        log.set_job_clock(1000.0)
        log.append(JobEvent("start", "corrected by the master"))
    first, second = read_events(path)
    assert before - 3600 <= first.at <= after - 3600
    assert second.at == pytest.approx(1000.0, abs=100)


async def test_events_that_a_full_disk_has_refused_leave_a_gap(path: Path) -> None:
    path.parent.mkdir()
    os.symlink("/dev/full", path)
    async with EventLog(str(path)) as log:
        log.append(JobEvent("start", "lost"))
        await log._is_idle.wait()
        os.unlink(path)
        log.append(JobEvent("end", "kept"))
        await log._is_idle.wait()
    assert [event.kind for event in read_events(path)] == ["gap", "end"]


async def test_a_stuck_disk_holds_one_thread_and_not_the_agent(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    is_stuck = asyncio.Event()
    is_released = threading.Event()
    writes = []

    def hang(*arguments: object) -> None:
        writes.append(arguments)
        loop.call_soon_threadsafe(is_stuck.set)
        is_released.wait()

    monkeypatch.setattr(event_log, "append_events", hang)
    monkeypatch.setattr(event_log, "_FLUSH_TIMEOUT_S", 0.01)
    try:
        async with EventLog(str(path)) as log:
            await is_stuck.wait()
            for number in range(5000):
                log.append(JobEvent("start", str(number)))
            await asyncio.sleep(0)
            assert len(log._unwritten) < 5000
    finally:
        is_released.set()
    assert len(writes) == 1


async def test_a_log_folder_that_was_removed_is_not_made_again(tmp_path: Path) -> None:
    async with EventLog(str(tmp_path / "removed" / "history" / "events")) as log:
        log.append(JobEvent("end", "nobody reads this"))
    assert os.listdir(tmp_path) == []


def test_episodes_push_out_no_failure_or_restart_of_another_role(path, monkeypatch):
    monkeypatch.setattr(event_log, "MAX_FILE_BYTES", 300_000)
    for day in range(30):
        events = [JobEvent(kind, f"day {day}", role="Engine.1") for kind in ("death", "restart")]
        for number in range(day * 200, (day + 1) * 200):
            events += [
                JobEvent(kind, "episode", role=f"Env.{number}") for kind in ("start", "death")
            ]
        append_events(str(path), events)

    events = parse_events(path.read_bytes())
    assert [event.kind for event in events if event.role == "Engine.1"] == ["death", "restart"] * 30
    gaps = [event.text for event in events if event.kind == "gap"]
    assert gaps == ["the earliest deaths of Env were dropped"]
    assert events[-1].role == "Env.5999"
    assert sum(row["kind"] == "restart" for row in build_events(events)["events"]) == 30
