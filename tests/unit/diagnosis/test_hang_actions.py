"""Whom `--on-hang restart` kills, and what it says of that."""

from __future__ import annotations

from msgspec.structs import replace

from runtime.diagnosis.hang_actions import advise_restarts, plan_kills, summarize_in_one_line
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.verdicts import Culprit, Verdict, WorkerWait

WORKERS = {f"w-{rank}": WorkerActivity(f"w-{rank}", "w", rank, "h1", 7) for rank in range(2)}
HANG = Verdict(
    "hang",
    [Culprit("w-1", "h1", 7, "asleep", "/run/\x1b[2Jdata.py", 88, "load")],
    [WorkerWait("w-0", "collective", "all_reduce #9", ["w-1"], 60)],
    summary="no progress for 62 s",
    roles=["w"],
)


def plan(verdict: Verdict, *, has_restarts_left: bool = True) -> tuple[list[str], str]:
    roles = {"w": RoleState(has_restarts_left=has_restarts_left)}
    workers, explanation = plan_kills(verdict, WORKERS, roles)
    return [worker.name for worker in workers], explanation


def test_the_culprit_is_killed() -> None:
    assert plan(HANG) == (["w-1"], "w-1 is killed (--on-hang restart)")


def test_a_kill_on_a_guess_or_without_a_culprit_says_so() -> None:
    assert plan(replace(HANG, is_guess=True))[1].endswith("on a guess")
    killed, explanation = plan(replace(HANG, culprits=[]))
    assert killed == ["w-0"]
    assert explanation.endswith("though it may not be the cause")


def test_the_user_learns_that_no_restart_will_follow() -> None:
    _, explanation = plan(HANG, has_restarts_left=False)
    assert "w has no restart left (--max-restarts" in explanation


def test_the_evidence_is_one_harmless_line() -> None:
    evidence = summarize_in_one_line(HANG)
    assert evidence.startswith("no progress for 62 s; w-0 waits for w-1 (asleep, ")
    assert evidence.isprintable()


def test_the_advice_fits_the_way_in_which_the_job_was_started() -> None:
    flags = advise_restarts("command line", has_timeout=False)
    assert flags.startswith("--hang-timeout S --on-hang restart would")
    assert "--max-restarts" in flags
    assert advise_restarts("program", has_timeout=True).startswith('on_hang="restart"')
    assert "RUNTIME_ON_HANG=restart" in advise_restarts("another launcher", has_timeout=False)


def test_a_worker_group_is_not_said_to_lack_restarts() -> None:
    group = RoleState(is_driver=False, has_restarts_left=False)
    assert "no restart left" not in plan_kills(HANG, WORKERS, {"w": group}).explanation
