"""What the master makes of the deaths that follow a hang."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from runtime.control.membership.recovery import hangs
from tests.unit.control.rig import KILLED, WELL, Rig, end_of, ops, role, spread

STOPPED = {"code": 0, "signal": 15, "cause": "SIGTERM"}


def report_hang(rig: Rig, incarnation: int = 0, line: int = 88, **fields: Any) -> None:
    """Report that w-0 waits for w-1, both at step 5."""
    culprit = {
        "name": "w-1",
        "incarnation": incarnation,
        "pid": 7,
        "place": f"data.py:{line}",
        "step": 5,
        "evidence": "no progress",
    }
    rig.tell(op="hang", hang={"culprits": [culprit], "waiting": {"w-0": [incarnation, 5]}} | fields)


def test_the_third_hang_in_one_line_at_one_step_is_final() -> None:
    rig = Rig(role("w", 2, most=9))
    for incarnation, line in enumerate([70, 88, 88, 88]):
        report_hang(rig, incarnation, line, are_killed=True)
        rig.exits("w-1", **KILLED)
        changes = rig.exits("w-0", **STOPPED)
        assert ops(changes) == ["start" if incarnation < 3 else "end"]
    reason = "w-1 hung in the same line at step 5 in 3 attempts running: not restarted again"
    assert end_of(changes)["reason"] == reason


@pytest.mark.parametrize("way", ["raises", "exits in its except", "is aborted by NCCL"])
def test_the_rank_that_gives_up_waiting_is_a_victim(way) -> None:
    is_aborted = way == "is aborted by NCCL"
    rig = Rig(role("w", 2, most=0))
    report_hang(rig)
    if is_aborted:
        rig.exits("w-0", code=0, signal=6, cause="SIGABRT")
    elif way == "exits in its except":
        rig.exits("w-0", code=1, signal=0, exit_trace={"type": "TimeoutError", "message": ""})
    else:
        rig.raises("w-0", "RuntimeError", "Timed out", step=5)
    end = end_of(rig.exits("w-1", **STOPPED))
    first = end["first"]
    assert (first["name"], first["cause"], first["evidence"]) == ("w-1", "hung", "no progress")
    assert [(other["name"], other["victim_of"]) for other in end["others"]] == [("w-0", "w-1")]
    assert end["code"] == (134 if is_aborted else 1)


@pytest.mark.parametrize("case", ["withdrawn", "later step", "killed", "culprit has ended"])
def test_a_verdict_does_not_explain_an_unrelated_death(case) -> None:
    rig = Rig(role("w", 2, most=0), role("other", 1))
    report_hang(rig)
    if case == "withdrawn":
        rig.tell(op="hang", hang={})
    if case == "culprit has ended":
        rig.exits("w-1", **WELL)
    if case == "killed":
        rig.exits("w-0", **KILLED)
    else:
        rig.raises("w-0", step=6 if case == "later step" else 5)
    if case != "culprit has ended":
        rig.exits("w-1", **STOPPED)
    assert end_of(rig.exits("other-0", **STOPPED))["first"]["name"] == "w-0"


def test_a_hung_job_fails_with_124_and_stops_all_roles_at_once() -> None:
    rig = Rig(role("w", 1), role("server", 1, driver=False), timeout_s=50.0)
    states = rig.ask("role states")
    assert (states["is_running"], states["timeout_in_s"]) == (True, 50.0)

    assert ops(rig.tell(op="fail hung", reason="no progress")) == ["stop", "stop"]
    assert not rig.ask("role states")["is_running"]
    rig.exits("w-0", **STOPPED)
    end = end_of(rig.exits("server-0", **STOPPED))
    assert (end["code"], end["reason"], end["has_hung"]) == (124, "no progress", True)


def test_the_monitor_learns_who_has_returned_and_who_can_be_restarted() -> None:
    rig = Rig(role("w", 2), role("spent", 1, most=0), role("never", 1, "never"))
    rig.exits("w-1", **WELL)
    states = hangs.describe_roles(rig.machine._job).roles
    assert [name for name, state in states.items() if state.has_restarts_left] == ["w"]
    assert states["w"].returned == {"w-1"}
    assert not states["w"].is_restarting


@pytest.mark.parametrize("is_guess", [False, True])
def test_a_sure_verdict_blames_its_culprit_at_the_step_of_its_role(monkeypatch, is_guess) -> None:
    monkeypatch.setattr(hangs, "summarize_in_one_line", lambda verdict: "evidence")
    workers = {
        name: SimpleNamespace(name=name, role="w", incarnation=2, pid=7, step=step)
        for name, step in [("w-0", 5), ("w-1", None)]
    }
    places = [SimpleNamespace(worker=f"w-{rank}", file="a.py", line=8) for rank in range(3)]
    verdict = SimpleNamespace(culprits=places[1:], waits=places, is_guess=is_guess)
    hang = hangs.describe_hang(verdict, workers)
    blamed = [(culprit.name, culprit.place, culprit.step) for culprit in hang.culprits]
    assert blamed == ([] if is_guess else [("w-1", "a.py:8", 5)])
    assert hang.waiting == {"w-0": (2, 5)}


def test_the_successor_of_a_culprit_is_not_blamed() -> None:
    rig = Rig(role("w", 2, "one"))
    report_hang(rig)
    assert ops(rig.exits("w-1", **KILLED)) == ["start"]
    rig.raises("w-0", step=5)
    assert [death.cause for death in rig.machine._job.failures] == ["SIGKILL", "exit 1"]


def test_the_monitor_learns_which_roles_are_elastic() -> None:
    rig = Rig(spread("trainer"), role("engine", 1))
    states = hangs.describe_roles(rig.machine._job).roles
    assert [name for name, state in states.items() if state.is_elastic] == ["trainer"]
