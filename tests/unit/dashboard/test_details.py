"""The documents of one worker's panel."""

from __future__ import annotations

from runtime.dashboard.details import build_log, build_stacks
from runtime.diagnosis.looks import JobLook
from runtime.status.logfiles import LogPiece


def test_a_log_has_whole_lines_and_the_last_state_of_a_progress_bar() -> None:
    pieces = [
        LogPiece("a", 0, 0, "stdout", b"old\n"),
        LogPiece("a", 0, 1, "stdout", b"\x1b[31mcaf\xc3"),
        LogPiece("a", 0, 1, "stdout", b"\xa9\x1b[0m \xff\r\n10%\r20%\r" + b"\n" + b"x" * 9000),
    ]
    assert build_log(pieces) == [
        {"title": "stdout, attempt 1", "lines": ["café \\xff", "20%", "x" * 2000 + "…"]},
        {"title": "stdout", "lines": ["old"]},
    ]


def test_a_look_without_the_worker_says_why() -> None:
    assert "does not answer" in build_stacks(JobLook([], {"h1": ["a-0"]}))["notes"][0]
    assert "no process" in build_stacks(JobLook([], exited=["a-0"]))["notes"][0]
