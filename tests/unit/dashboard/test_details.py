"""The documents of one worker's panel."""

from __future__ import annotations

from runtime.dashboard.details import build_stacks
from runtime.diagnosis.looks import JobLook


def test_a_look_without_the_worker_says_why() -> None:
    assert "does not answer" in build_stacks(JobLook([], {"h1": ["a-0"]}), "7")["notes"][0]
    assert "no process" in build_stacks(JobLook([], exited=["a-0"]), "7")["notes"][0]
