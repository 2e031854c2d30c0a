"""What the directive that ends a job means for the exit code and the box."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from runtime.status.outcome import build_outcome, decode_outcome, read_stored_outcome, store_outcome
from runtime.status.report import Outcome, format_failure_box
from tests.unit.status.outcomes import BASE, end, failure

LINES = ["Traceback", "boom"]


def test_a_job_that_finished_has_no_box() -> None:
    outcome = build_outcome(end(0), BASE)
    assert (outcome.code, format_failure_box(outcome)) == (0, "")


def test_the_first_failure_gives_the_code_and_the_others_a_line() -> None:
    killed = failure(name="trainer-0", rank=0, code=0, signal=9, cause="SIGKILL")
    outcome = build_outcome(end(137, killed, failure()), BASE)
    assert outcome.code == 137
    assert [(f.code, f.signal) for f in outcome.failures] == [(0, 9), (3, 0)]
    box = format_failure_box(outcome)
    assert "trainer rank 0" in box
    assert "trainer-1 on here: exit code 3" in box


def test_what_speaks_for_an_end_by_the_oom_killer_is_in_the_box() -> None:
    killed = failure(code=0, signal=9, cause="SIGKILL", evidence="out of memory: the count rose")
    box = format_failure_box(build_outcome(end(137, killed), BASE))
    assert "out of memory: the count rose" in box


@pytest.mark.parametrize("code", [129, 130, 131, 143])
def test_what_stopped_the_job_gives_its_own_code_and_words(code: int) -> None:
    outcome = build_outcome(end(code, reason="stopped by me"), BASE)
    assert (outcome.code, outcome.reason) == (code, "stopped by me")
    assert format_failure_box(outcome).startswith("══ job job-1 (train) stopped by me ═")
    assert f"exit code  {code}\n" in format_failure_box(outcome)


def test_restarts_are_counted_in_the_summary() -> None:
    outcome = build_outcome(end(3, failure()), replace(BASE, restarts=2))
    assert outcome.summary == "failed after 2 restarts"


def test_a_worker_that_exits_with_the_code_of_a_signal_has_failed() -> None:
    assert build_outcome(end(130, failure(code=130, cause="exit 130")), BASE).summary == "failed"


def test_a_time_limit_is_told_from_a_worker_that_exits_with_124() -> None:
    assert build_outcome(end(124), BASE).summary == "ran longer than --timeout"
    assert build_outcome(end(124, failure(code=124, cause="exit 124")), BASE).summary == "failed"


def test_a_worker_that_could_not_be_started_says_why() -> None:
    unstarted = failure(pid=0, code=127, cause="no such file: '/no/python'")
    outcome = build_outcome(end(127, unstarted), BASE)
    assert outcome.code == 127
    assert "/no/python" in format_failure_box(outcome)


def test_a_worker_of_a_lost_host_says_so_and_no_time() -> None:
    lost = failure(pid=0, code=69, cause="host unreachable (30 s)", at=0.0, host="h2")
    outcome = build_outcome(end(69, lost), BASE)
    assert outcome.code == 69
    assert outcome.failures[0].evidence == ""
    box = format_failure_box(outcome)
    assert "trainer rank 1 on h2\n" in box
    assert "host unreachable (30 s)" in box


def test_an_end_for_another_reason_says_it() -> None:
    outcome = build_outcome(end(69, reason="h3 cannot be reached from h1"), BASE)
    assert (outcome.summary, outcome.code) == ("lost a host", 69)
    assert "h3 cannot be reached from h1" in format_failure_box(outcome)


def test_last_lines_come_from_the_host_where_the_worker_ran() -> None:
    other = failure(last_lines=LINES, log_dir="/there/trainer/1")
    stale = failure(incarnation=1, last_lines=LINES, log_dir="/elsewhere", rank=2, name="trainer-2")
    directive = end(3, failure(), failure(name="trainer-2", rank=2))
    first, second = build_outcome(directive, BASE, [other, stale]).failures
    assert (first.last_lines, first.log_dir) == (LINES, "/there/trainer/1")
    assert (second.last_lines, second.log_dir) == ([], "")


def test_an_outcome_is_the_same_after_a_journey(tmp_path: Path) -> None:
    error = {"type": "ValueError", "message": "bad", "traceback": "line 3"}
    told = build_outcome(
        end(3, failure(error=error, last_lines=LINES, log_dir="/l"), failure()), BASE
    )
    told = replace(told, log_dir=str(tmp_path), restarts=2)
    assert decode_outcome(json.loads(json.dumps(asdict(told)))) == told
    assert read_stored_outcome(str(tmp_path), "@agent-0.x") is None
    store_outcome(told, "@agent-0.x")
    kept = read_stored_outcome(str(tmp_path), "@agent-0.x")
    assert kept is not None
    assert kept.outcome == told
    assert read_stored_outcome(str(tmp_path), "@agent-0.y") is None, (
        "that was an earlier job of the id"
    )
    (tmp_path / "outcome.json").write_text("{")
    assert read_stored_outcome(str(tmp_path), "@agent-0.x") is None


def test_the_loss_of_the_quorum_is_also_known_of_an_outcome_that_was_stored_without_it() -> None:
    stored = asdict(Outcome(69, "lost a host", detail="QuorumLost: too many"))
    assert not decode_outcome(stored).quorum_lost
    del stored["quorum_lost"]
    assert decode_outcome(stored).quorum_lost
