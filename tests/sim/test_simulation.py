"""The control plane under a thousand schedules of faults, and wrong ones that must be found.

SIM_RUNS sets how many schedules are played (1,000 otherwise); SIM_SEED plays just that one.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.sim.job import play
from tests.sim.mutants import MUTANTS, mutated
from tests.sim.referee import Violation


@pytest.mark.timeout(0)
@pytest.mark.parametrize("part", ["even", "odd"])
def test_no_schedule_breaks_a_rule(part: str) -> None:
    if "SIM_SEED" in os.environ:
        play(int(os.environ["SIM_SEED"]))
        return
    runs, seen = int(os.environ.get("SIM_RUNS", "1000")), Counter()
    for seed in range(part == "odd", runs, 2):
        job = play(seed)
        seen += job.umpire.seen + Counter(released=job.world.referee.releases)
    for what in (
        "released",
        "restarted",
        "moved",
        "shrunk",
        "grown",
        "added",
        "removed",
        "on bundles",
        "went on",
        0,
        1,
        69,
        130,
    ):
        assert seen[what] > runs / 100, seen


def test_a_seed_decides_everything() -> None:
    first, again, other = (play(seed).world.master.plane.dump() for seed in (7, 7, 8))
    assert first == again != other


@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_machine_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """By a rule: a mutant that only crashes does not count."""
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    with pytest.raises(Violation):
        all(map(play, range(2000)))
