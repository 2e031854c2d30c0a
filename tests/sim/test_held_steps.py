"""Held steps in the simulated job with all its faults. SIM_RUNS and SIM_SEED work as elsewhere.

The ranks of "t" hold steps with numbers that repeat from one incarnation to the next. Their agents
offer them before the report of an exit, and write what the master chooses.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from runtime.control.commits.held_steps import Gathering, HeldSteps
from runtime.control.commits.state_machine import Commits
from tests.sim.held_steps import play
from tests.sim.mutants import mutated
from tests.sim.referee import Violation


@pytest.mark.timeout(0)
def test_no_schedule_breaks_a_rule() -> None:
    if "SIM_SEED" in os.environ:
        play(int(os.environ["SIM_SEED"]))
        return
    runs = int(os.environ.get("SIM_RUNS", "1000")) // 8
    seen = sum(map(play, range(runs)), Counter())
    assert seen["written by several ranks"], seen
    assert seen["not written"], seen


MUTANTS = {
    "the oldest step is chosen": (Gathering.choose, "max(", "min("),
    "a step of one rank is chosen": (Gathering.choose, "set.intersection", "set.union"),
    "offers outlast a restart": (HeldSteps.give_up, "gathering.role != role", "True"),
    "a restore does not wait": (Commits._wait_for_saves, "save.has_all_ranks", "False"),
}


@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_machine_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    with pytest.raises(Violation):
        list(map(play, range(500)))
