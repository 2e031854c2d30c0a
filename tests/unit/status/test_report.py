"""The failure box to the letter, exit codes, and words for what is waited for."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from datetime import datetime
from unicodedata import category, combining, east_asian_width

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.control.failures import Death
from runtime.control.membership.events import ActorsRestarting
from runtime.processes.spawn import ExitStatus, name_signal
from runtime.status.report import (
    MAX_LATER_FAILURES,
    Outcome,
    describe_cause,
    describe_restart,
    describe_waiting,
    format_failure_box,
)

TRACEBACK = """\
Traceback (most recent call last):
  File "train.py", line 3, in <module>
    main()
ValueError: the loss is nan
"""


def died(role, rank, host="localhost", pid=1, when="", code=0, signal=0, **more):
    at = datetime.fromisoformat(f"2026-01-01 {when}").timestamp() if when else 0.0
    more = {
        "code": code,
        "signal": signal,
        "cause": ExitStatus(code, signal).cause,
        "at": at,
    } | more
    return Death(f"{role}-{rank}", role, rank, host, pid, **more)


def error_of(message, traceback="", kind=""):
    return {"message": message, "traceback": traceback, "type": kind}


RAISED = died(
    "trainer",
    1,
    "node1",
    4242,
    "12:03:44",
    code=1,
    error=error_of("the loss is nan", TRACEBACK, "ValueError"),
    last_lines=("step 41 loss 2.31", "\x1b[31mstep 42\x1b[0m loss nan"),
    log_dir="/logs/j1/attempt_0/trainer/1",
)
KILLED = died("trainer", 0, "node1", 4241, "12:03:45", signal=9)


def body(outcome: Outcome, width: int = 80) -> str:
    """The box without its rules."""
    return "\n".join(format_failure_box(outcome, width).splitlines()[1:-1])


def test_the_cause_comes_before_the_reason_not_to_restart() -> None:
    text = body(Outcome(1, "failed", "j1", failures=(RAISED,), detail="it is not restarted"))
    assert text.index("the loss is nan") < text.index("it is not restarted")


def test_the_box_tells_the_first_failure_in_full_and_what_followed_in_one_line_each() -> None:
    follow_on = died("evaluator", 0, when="12:03:46", code=3)
    outcome = Outcome(
        1, "failed after 1 restart", "j1", "sft", (RAISED, KILLED, follow_on), restarts=1
    )
    assert format_failure_box(outcome, 72) == (
        "══ job j1 (sft) failed after 1 restart ═════════════════════════════════\n"
        "first      trainer rank 1 on node1, pid 4242, at 12:03:44.000\n"
        "cause      ValueError: the loss is nan\n"
        "traceback\n"
        "  Traceback (most recent call last):\n"
        '    File "train.py", line 3, in <module>\n'
        "      main()\n"
        "last lines\n"
        "  step 41 loss 2.31\n"
        "  step 42 loss nan\n"
        "logs       /logs/j1/attempt_0/trainer/1\n"
        "after it\n"
        "  trainer-0 on node1: SIGKILL at 12:03:45.000\n"
        "  evaluator-0 on localhost: exit code 3 at 12:03:46.000\n"
        "exit code  1\n"
        "════════════════════════════════════════════════════════════════════════\n"
    )


def test_a_signal_is_named_with_its_evidence_or_what_it_mostly_means() -> None:
    guessed = body(Outcome(1, "failed", "j", failures=(KILLED,)), 100)
    assert (
        "cause      killed by SIGKILL (signal 9): "
        "killed from outside, or by the kernel for want of memory\n"
    ) in guessed
    proven = replace(KILLED, evidence="cgroup oom_kill +1; peak rss 3.9 GiB")
    assert "cause      killed by SIGKILL (signal 9); cgroup oom_kill +1; peak rss 3.9 GiB" in body(
        Outcome(1, "failed", "j", failures=(proven,))
    )


def test_a_kill_at_the_memory_limit_is_not_blamed_on_the_kernel() -> None:
    cause = "killed at 255 MiB, above its memory_limit of 200 MiB"
    outcome = Outcome(137, "failed", "j", failures=(replace(KILLED, cause=cause),))
    assert f"cause      {cause}\n" in body(outcome, 100)


def test_an_exception_without_a_traceback_is_told_by_its_message() -> None:
    failure = replace(RAISED, error=error_of("nan", "", "ValueError"), last_lines=())
    assert "cause      ValueError: nan" in body(Outcome(1, "failed", "j", failures=(failure,)))


def test_last_lines_that_only_repeat_the_traceback_are_left_out() -> None:
    failure = replace(RAISED, last_lines=tuple(TRACEBACK.splitlines()[1:]))
    text = body(Outcome(1, "failed", "j", failures=(failure,)))
    assert "last lines" not in text
    assert text.count("the loss is nan") == 1


def test_long_things_are_cut_with_a_mark_and_never_in_silence() -> None:
    deep = "\n".join(f"frame {number}" for number in range(500)) + "\nRecursionError: deep"
    failure = replace(
        RAISED, error=error_of("deep", deep), last_lines=tuple(f"line {n}" for n in range(90))
    )
    many = (failure, *(replace(KILLED, rank=rank) for rank in range(40)))
    text = body(Outcome(1, "failed", "j", failures=many))
    assert "frame 0" in text
    assert "RecursionError: deep" in text
    assert "… 442 lines more …" in text
    assert "… 70 lines more in the log" in text
    assert text.endswith(f"  … and {40 - MAX_LATER_FAILURES} more\nexit code  1")
    assert len(text.splitlines()) < 120


def test_a_job_that_finished_has_no_box() -> None:
    assert format_failure_box(Outcome()) == ""


@pytest.mark.parametrize(
    ("failure", "words", "code"),
    [
        (died("a", 0, code=3), "exit code 3", 3),
        (died("a", 0, signal=9), "SIGKILL", 137),
        (died("a", 0, signal=11), "SIGSEGV", 139),
        (died("a", 0, pid=0, code=126, cause="no memory"), "no memory", 126),
    ],
)
def test_each_death_has_its_words_and_its_exit_code(failure, words, code):
    assert (describe_cause(failure), failure.exit_code) == (words, code)


def test_other_facts_of_the_end_are_told() -> None:
    outcome = Outcome(130, "stopped", "j", detail="second Ctrl-C", log_dir="/logs/j")
    assert body(outcome) == "second Ctrl-C\nlogs       /logs/j\nexit code  130"


def test_restarted_attempts_are_counted() -> None:
    failure = replace(KILLED, incarnation=2, log_dir="")
    text = body(Outcome(1, "failed", "j", failures=(failure,), log_dir="/logs/j"))
    assert "first      trainer rank 0 on node1, pid 4241, at 12:03:45.000, attempt 2" in text
    assert "logs       /logs/j" in text


@pytest.mark.parametrize(
    ("number", "name"), [(9, "SIGKILL"), (15, "SIGTERM"), (40, "SIGRTMIN+6"), (99, "signal 99")]
)
def test_signals_have_names(number: int, name: str) -> None:
    assert signal.SIGRTMIN == 34
    assert name_signal(number) == name


def test_progress_names_who_is_waited_for() -> None:
    assert describe_waiting(["trainer-0"]) == "waiting for 1 rank: trainer-0"
    assert describe_waiting(["a-0", "a-1", "b-0"]) == "waiting for 3 ranks: a-0, a-1, b-0"
    many = [f"a-{rank}" for rank in range(100)]
    assert describe_waiting(many, limit=2) == "waiting for 100 ranks: a-0, a-1 and 98 more"


def shown_width(line: str) -> int:
    visible = [c for c in line if category(c) != "Cf"]
    return sum(2 if east_asian_width(c) in "WF" else 0 if combining(c) else 1 for c in visible)


_TEXT = st.text(st.characters(exclude_categories=["Cs"]))
_FAILURE = st.builds(
    died,
    role=st.text("abc", min_size=1, max_size=60),
    rank=st.integers(0, 10**6),
    host=_TEXT,
    pid=st.integers(0, 2**22),
    when=st.sampled_from(["", "12:03:44"]),
    code=st.integers(0, 255),
    signal=st.integers(0, 64),
    evidence=_TEXT,
    error=st.just({}) | st.builds(error_of, _TEXT, _TEXT, _TEXT),
    last_lines=st.lists(_TEXT | st.text("字e\u0301 ", max_size=200), max_size=3).map(tuple),
    log_dir=_TEXT,
)


@given(
    st.builds(
        Outcome,
        code=st.integers(1, 255),
        summary=_TEXT,
        job_id=_TEXT,
        job_name=_TEXT,
        failures=st.lists(_FAILURE, max_size=3).map(tuple),
        detail=_TEXT,
    ),
    st.integers(0, 200),
)
def test_no_line_is_wider_than_the_terminal_and_nothing_controls_it(
    outcome: Outcome, width: int
) -> None:
    text = format_failure_box(outcome, width)
    assert not {"Cc", "Cs", "Zl", "Zp"} & set(map(category, text.replace("\n", "")))

    # Errors, output and paths are never wrapped, so that users can copy them.
    failures = tuple(replace(each, error={}, last_lines=()) for each in outcome.failures)
    text = format_failure_box(replace(outcome, failures=failures), width)
    lines = [line for line in text.split("\n") if not line.startswith("logs ")]
    assert all(shown_width(line) <= max(40, width) for line in lines)


def test_lines_that_torch_gave_the_rank_to_are_not_shown_twice() -> None:
    error = error_of("boom", "Traceback:\n  File x\nValueError: boom", "ValueError")
    lines = ("[rank0]: Traceback:", "[rank0]:   File x", "[rank0]: ValueError: boom")
    failure = died("trainer", 0, code=1, error=error, last_lines=lines)
    assert "last lines" not in format_failure_box(Outcome(1, "failed", failures=(failure,)))


def test_a_line_of_any_length_leaves_room_for_the_others() -> None:
    error = error_of("x", "ValueError: " + "x" * 200_000, "ValueError")
    box = format_failure_box(Outcome(1, "failed", failures=(died("a", 0, code=1, error=error),)))
    assert len(box.splitlines()) < 40
    assert "198012 more" in box


def test_exit_codes_of_shells_and_the_path_of_the_logs_can_be_read() -> None:
    folder = "/a/" + "long/" * 40
    failure = died("a", 0, code=143, log_dir=folder)
    box = format_failure_box(Outcome(1, "failed", failures=(failure,)), 60)
    assert "exit code 143 (128 + SIGTERM)" in box
    assert folder in box


def test_a_restart_is_told_in_a_line() -> None:
    failure = died("trainer", 1, code=3)
    gang = ActorsRestarting("trainer", ["trainer-0", "trainer-1"], [], 1, 3, failure)
    assert describe_restart(gang) == (
        "trainer-1 failed (exit 3): restarting all 2 of trainer, attempt 1 of 3"
    )
    alone = ActorsRestarting("trainer", ["trainer-0"], [], 1, 3, failure)
    assert "restarting trainer-0," in describe_restart(alone)


def test_text_that_is_no_unicode_is_escaped() -> None:
    named = replace(RAISED, log_dir=os.fsdecode(b"/logs/caf\xe9"))
    assert r"/logs/caf\udce9" in body(Outcome(1, "failed", "j1", "sft", (named,)))
