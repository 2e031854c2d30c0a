"""What `why` says of a job, given its outcome and its events."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from runtime.base.text import strict_json
from runtime.control.failures import Death
from runtime.diagnosis.verdicts import Culprit, Verdict, WorkerWait
from runtime.errors import RemoteError
from runtime.status.history.event_log import JobEvent
from runtime.status.history.explaining import explain_end
from runtime.status.history.non_finite import fold_non_finite_events
from runtime.status.history.why_screen import WhyAnswer, build_document, format_answer
from runtime.status.outcome import read_stored_outcome
from runtime.status.records import EndedJob, JobHost, JobRecord, MissingJob
from runtime.status.report import Outcome

JOB = JobRecord("j1", "sft", 0.0, (JobHost("h1", "/logs"),), "peer")
LATE = Culprit("t-5", "h2", 48240, "asleep", "/run/data.py", 88, "load_batch")
WAIT = WorkerWait("t-0", "collective", "all_reduce #9", ["t-5"], 62.0)
HANG = JobEvent("verdict", "t-5 hangs", verdict=Verdict("hang", [LATE], [WAIT], roles=["t"]))
STOPPED = Outcome(130, "stopped by Ctrl-C")
TIMED_OUT = Outcome(124, "ran longer than --timeout", detail="the job did not end within 9 s")


def explain(outcome: Outcome, events: Sequence[JobEvent] = ()) -> Verdict:
    return explain_end(EndedJob(outcome, 0.0), events)


def make_nan(rank: int, metric: str, step: int | None, value: str = "nan") -> JobEvent:
    worker = f"t-{rank}"
    return JobEvent(
        "not finite", "", worker=worker, role="t", metric=metric, step=step, value=value
    )


@pytest.mark.parametrize(
    ("outcome", "events", "expected"),
    [
        (Outcome(), [HANG], "none"),
        (STOPPED, [], "none"),
        (STOPPED, [HANG, JobEvent("exit", "", worker="t-5")], "hang"),
        (STOPPED, [HANG, JobEvent("moving again", "")], "none"),
        (STOPPED, [HANG, JobEvent("moving again", ""), HANG], "hang"),
        (STOPPED, [HANG, JobEvent("start", "", worker="t-5", role="t")], "none"),
        (STOPPED, [HANG, JobEvent("start", "", worker="other-0", role="other")], "hang"),
        (TIMED_OUT, [HANG], "hang"),
        (TIMED_OUT, [], "failed"),
    ],
)
def test_a_hang_is_the_verdict_only_if_the_job_has_ended_in_it(
    outcome: Outcome, events: list[JobEvent], expected: str
) -> None:
    verdict = explain(outcome, events)
    assert verdict.verdict == expected
    assert verdict.culprits == ([LATE] if expected == "hang" else [])


def test_a_worker_that_was_killed_for_hanging_is_blamed_with_the_line_of_its_hang() -> None:
    killed = Death("t-5", "t", 5, "h2", 48240, signal=9, cause="hung", hung_at="/run/data.py:88")
    outcome = Outcome(137, "failed", failures=(killed,))
    verdict = explain(outcome, [HANG])
    [culprit] = verdict.culprits
    assert (verdict.verdict, verdict.waits) == ("failed", [WAIT])
    assert (culprit.state, culprit.line, culprit.function) == ("hung", 88, "load_batch")
    [without_log] = explain(outcome).culprits
    assert (without_log.file, without_log.line) == ("/run/data.py", 88)


TRACEBACK = 'Traceback:\n  File "/run/grade.py", line 7, in score\n    1 / 0\n'


@pytest.mark.parametrize(
    "message",
    [
        str(RemoteError("ZeroDivisionError", "by zero", TRACEBACK, "peer", "reward", 1)),
        f"f() failed in a-0 on h1 (pid 5): g() failed in reward-1 on h1 (pid 6): ...\n{TRACEBACK}",
    ],
    ids=["RemoteError", "RayTaskError"],
)
def test_after_a_remote_error_the_line_that_raised_comes_first(message: str) -> None:
    caller = Death("t-0", "t", 0, "h1", 7, error={"type": "RemoteError", "message": message})
    raiser, failed = explain(Outcome(1, "failed", failures=(caller,))).culprits
    assert (raiser.worker, raiser.line, raiser.frames[0].code) == ("reward-1", 7, "1 / 0")
    assert failed.worker == "t-0"


def test_after_an_abort_the_line_comes_from_the_stack_that_python_has_printed() -> None:
    dump = [
        "Fatal Python error: Aborted",
        "Thread 0x00007f (most recent call first):",
        '  File "/venv/lib/python3.11/site-packages/torch/c10d.py", line 30 in all_reduce',
        '  File "/run/train.py", line 12 in step',
        '  File "/run/train.py", line 20 in <module>',
    ]
    aborted = Death("t-0", "t", 0, "h1", 7, signal=6, cause="SIGABRT", last_lines=dump)
    (culprit,) = explain(Outcome(134, "failed", failures=(aborted,))).culprits
    assert (culprit.line, culprit.function, len(culprit.frames)) == (12, "step", 2)


def test_a_lost_job_is_explained_by_its_events() -> None:
    lost = MissingJob("lost", "its control plane is gone")
    assert explain_end(lost, [HANG]).culprits == [LATE]
    assert explain_end(lost, []) == Verdict(
        "failed", summary="its outcome is not known", notes=[lost.reason]
    )


def test_a_lost_master_is_the_first_failure_unless_workers_have_started_since() -> None:
    losses = [
        JobEvent("cut off", f"{host} lost contact with the master on h1") for host in ("h2", "h3")
    ]
    assert explain(STOPPED, losses).notes == [
        "first failure: h2 lost contact with the master on h1"
    ]
    assert explain(STOPPED, [*losses, JobEvent("start", "t-0 has started")]).notes == []


def test_an_outcome_of_an_earlier_version_names_the_first_failure() -> None:
    for folder in Path(__file__).parents[1].glob("format*/**/outcome.json"):
        peer = msgspec.json.decode(folder.read_bytes())["peer"]
        end = read_stored_outcome(str(folder.parent), peer)
        assert end is not None
        blamed = [culprit.worker for culprit in explain_end(end, []).culprits]
        assert blamed == [failure.name for failure in end.outcome.failures[:1]]
        if blamed:
            return
    pytest.fail("no stored outcome has a failure")


def test_the_first_nan_of_each_metric_is_folded_over_ranks_and_equal_metrics() -> None:
    events = [make_nan(rank, metric, 9) for rank in range(512) for metric in ("loss", "kl")]
    events += [make_nan(0, "norm", 8), make_nan(1, "norm", 8), make_nan(2, "norm", 7, "inf")]
    events += [make_nan(0, "best", None, "-inf"), replace(make_nan(0, "loss", 9), incarnation=1)]
    assert [event.text for event in fold_non_finite_events(events)] == [
        "best became -inf in t-0",
        "norm became inf at step 7 in t-2; then also not finite in t-[0-1]",
        "loss, kl became NaN at step 9 in t-[0-511]",
        "loss became NaN at step 9 in t-0 (attempt 1)",
    ]


def test_a_long_past_fits_a_screen_and_keeps_the_first_nan_and_dead_thread() -> None:
    events = [make_nan(3, "loss", 7), JobEvent("thread died", "t-2 has lost its thread")]
    for attempt in range(1, 50):
        events += [
            JobEvent("death", f"t-{rank} has failed", attempt, f"t-{rank}") for rank in range(64)
        ]
        events.append(JobEvent("restart", f"attempt {attempt}", attempt))
    events += [JobEvent("gap", f"h{number} is unreachable") for number in range(64)]
    lines = format_answer(WhyAnswer(JOB, Verdict("none", summary="moves"), events)).splitlines()
    assert len(lines) <= 24
    text = "\n".join(lines)
    for words in ("NaN at step 7 in t-3", "also failed: t-[1-63]", "attempt 49", "… 61 more"):
        assert words in text
    assert "t-2 has lost its thread" in text


def test_the_users_text_stays_text() -> None:
    odd = "a\x1b[2J\n\udce9"
    verdict = Verdict("failed", [Culprit(odd, odd, 1, odd, odd, 1, odd)], seconds=math.nan)
    events = [make_nan(0, odd, 1), JobEvent("death", odd * 500), JobEvent("gap", odd)]
    answer = WhyAnswer(JOB._replace(name=odd), verdict, events)
    lines = format_answer(answer).split("\n")
    assert all(line.isprintable() and len(line) <= 100 for line in lines)

    document = msgspec.json.decode(strict_json.dumps(build_document(answer)))
    assert document["seconds"] is None
    assert document["non_finite"][0]["metric"] == "a\x1b[2J\n\\udce9"
