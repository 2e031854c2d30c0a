"""What `why` says about a job that pauses, but has not reached its limit."""

from __future__ import annotations

from typing import Any

import pytest

from runtime.diagnosis.judging import judge
from runtime.diagnosis.pauses import mention_pause
from runtime.diagnosis.role_state import RoleState
from tests.support.simulated_looks import make_role, make_waiting_trainers, take_looks


@pytest.mark.parametrize(
    ("activity", "summary"),
    [
        ({"idle_s": 1.0}, "nothing has stalled"),
        ({"idle_s": 45.0}, "no hang so far; trainer has made no progress for 45 s"),
        (
            {"idle_s": None, "age_s": 20.0},
            "no hang so far; trainer has shown no first step, collective or served call in 20 s",
        ),
        (
            {"phase": "eval", "phase_s": 30.0},
            "no hang so far; trainer-0 has been in the phase 'eval' for 30 s",
        ),
    ],
)
def test_a_pause_is_named_and_blames_nobody(activity: dict[str, Any], summary: str) -> None:
    trainers = make_waiting_trainers(2, late=1)
    for trainer in trainers:
        trainer.activity |= activity
    (look,) = take_looks([*trainers, *make_role("idle-server", 1)], count=1)
    roles = {"trainer": RoleState(), "idle-server": RoleState(only_serves=True, is_driver=False)}
    verdict = mention_pause(judge([look], []), [each.activity for each in look.workers], roles)
    assert (verdict.verdict, verdict.culprits, verdict.summary) == ("none", [], summary)


def test_a_job_that_only_polls_is_not_said_to_move() -> None:
    (driver,) = make_role("driver", 1)
    (buffer,) = make_role("buffer", 1)
    driver.activity = {"idle_s": None, "work_idle_s": 180.0}
    buffer.activity = {"idle_s": 0.5, "work_idle_s": 180.0, "calls_served": 99}
    (look,) = take_looks([driver, buffer], count=1)
    roles = {"driver": RoleState(), "buffer": RoleState(only_serves=True, is_driver=False)}
    verdict = mention_pause(judge([look], []), [each.activity for each in look.workers], roles)
    assert verdict.summary == (
        "no hang so far; for 3 min 0 s, the only progress has been calls to buffer"
    )
