"""What is said of a job after its end: how far it has come, and how long it has stood still."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from runtime.control.summaries import CheckpointStatus, LastReport, choose_last_report
from runtime.diagnosis.slowness.slow_ranks import describe_slow_rank
from runtime.diagnosis.verdicts import SlowRank, Verdict, WorkerWait
from runtime.status.history.curves import Curve
from runtime.status.history.event_log import JobEvent
from runtime.status.history.explaining import explain_end
from runtime.status.history.recalling import add_recalled_progress
from runtime.status.history.time_records import HostTimes, JobTimes, ProcessTime
from runtime.status.history.why_screen import WhyAnswer, format_answer
from runtime.status.outcome import read_stored_outcome, store_outcome
from runtime.status.records import EndedJob, JobHost, JobRecord, MissingJob
from runtime.status.report import Outcome
from runtime.status.screens import format_ended

JOB = JobRecord("7", "sft", 0.0, (JobHost("h1", "/logs/7"),), "peer")
NO_TIMES = JobTimes([], [])


def test_a_roles_report_is_that_of_its_last_process_with_metrics() -> None:
    first = LastReport("t", 0, 500, {"loss": 1.0})
    restarted = LastReport("t", 0, 420, {"loss": 2.0})
    assert choose_last_report(first, restarted) == restarted
    assert choose_last_report(first, LastReport("t", 1, 501, {})) == first
    assert choose_last_report(first._replace(rank=1), first) == first


def test_the_stored_outcome_is_strict_json_and_keeps_the_progress(tmp_path: Path) -> None:
    outcome = Outcome(
        last_checkpoints=(CheckpointStatus("t", 10, "/run", 3.0),),
        last_reports=(LastReport("t", 0, 12, {"loss": math.inf}),),
    )
    store_outcome(outcome, "peer", str(tmp_path))
    constants: list[str] = []
    json.loads((tmp_path / "outcome.json").read_text(), parse_constant=constants.append)
    assert constants == []
    assert read_stored_outcome(str(tmp_path), "peer").outcome == outcome


def test_a_job_without_an_outcome_is_told_from_its_history() -> None:
    events = [JobEvent("checkpoint", "", role="t", step=step, path="/run") for step in (5, 10)]
    curves = [Curve("t-0", "t", 0, "loss", "step", [11, 12], [2.0, 0.5])]
    end = add_recalled_progress(MissingJob("lost", "gone"), events, curves, NO_TIMES, 100.0)
    why = format_answer(WhyAnswer(JOB, explain_end(end, events), events, end))
    for screen in (why, format_ended(JOB, end, 100.0)):
        assert "reached    t-0: step 12, loss=0.5\n" in screen
        assert "checkpoint t last committed step 10 in /run" in screen


def make_times(*last_steps: int | None) -> JobTimes:
    """Return the times of the attempts of t-0, which were last stored at the moment 40."""
    processes = [
        ProcessTime("t-0", "t", attempt, 0.0, 0.0, 40.0, last_step=step)
        for attempt, step in enumerate(last_steps)
    ]
    return JobTimes([HostTimes(1, processes)], [])


@pytest.mark.parametrize(
    ("charted", "stored", "saved", "expected"),
    [
        ([18], [18], [21, 24], LastReport("t", 0, 24, {"loss": 0.5})),
        ([10], [18], [15], LastReport("t", 0, 18, {"loss": 0.5})),
        ([], [18], [], LastReport("t", 0, 18, {})),
        ([], [None], [3], LastReport("t", 0, 3, {})),
        ([18], [18, 16], [15], LastReport("t", 0, 16, {})),
        ([18], [18, None], [15], LastReport("t", 0, 18, {"loss": 0.5})),
    ],
)
def test_a_killed_job_has_its_last_step_and_none_below_its_checkpoint(
    charted: list[int], stored: list[int | None], saved: list[int], expected: LastReport
) -> None:
    events = [JobEvent("checkpoint", "", role="t", step=step) for step in saved]
    curves = [Curve("t-0", "t", 0, "loss", "step", [step], [0.5]) for step in charted]
    end = add_recalled_progress(MissingJob("lost", ""), events, curves, make_times(*stored), 100.0)
    assert end.last_reports == (expected,)


@pytest.mark.parametrize(
    ("saves", "expected"),
    [
        pytest.param({10.0: 960, 50.0: 1536}, 18, id="numbered by samples"),
        pytest.param({10.0: 15, 50.0: 24}, 24, id="numbered by steps"),
        pytest.param({10.0: 15, 35.0: 21}, 21, id="rare reports"),
        pytest.param({5.0: 90, 10.0: 15, 50.0: 24}, 24, id="after a rollback"),
    ],
)
def test_only_checkpoints_that_count_steps_raise_the_step(saves, expected) -> None:
    events = [JobEvent("checkpoint", "", at, role="t", step=step) for at, step in saves.items()]
    times = make_times(18)
    times.processes[0].last_step_after = 30.0
    end = add_recalled_progress(MissingJob("lost", ""), events, [], times, 100.0)
    assert end.last_reports == (LastReport("t", 0, expected, {}),)


def test_a_job_that_may_still_run_says_when_it_last_wrote() -> None:
    events = [JobEvent("start", "", at=1.0), JobEvent("gap", "", at=90.0)]
    end = add_recalled_progress(MissingJob("unknown", "silent"), events, [], make_times(7), 100.0)
    assert end.reason == "silent; the job last wrote its history 1 min 0 s ago"


def test_a_stall_has_lasted_until_the_jobs_end() -> None:
    wait = WorkerWait("t-0", "barrier", "barrier 'end'", ["t-1"], 60.0)
    summary = "t has made no progress for 62 s, which may be a pause"
    stall = Verdict("stall", waits=[wait], summary=summary, roles=["t"], seconds=62.0)
    events = [JobEvent("verdict", summary, at=1000.0, verdict=stall)]
    verdict = explain_end(EndedJob(Outcome(143, "stopped"), 1360.0), events)
    assert verdict.summary == "no progress in t for 7 min 2 s"
    assert verdict.waits[0].seconds == 420


def test_why_names_a_slow_rank_once() -> None:
    slow = SlowRank("t-3", "h1", 0.9, 0.2)
    text = describe_slow_rank(slow)
    events = [JobEvent("slow rank", text, at=at, worker="t-3") for at in (1.0, 2.0)]
    for verdict in (Verdict("slow", summary=text, slow_ranks=[slow]), Verdict("none")):
        assert format_answer(WhyAnswer(JOB, verdict, events)).count("t-3") == 1
