"""The control plane under hundreds of schedules of faults, and wrong ones that must be found.

SIM_RUNS sets how many schedules are played (500 otherwise); SIM_SEED plays just that one.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from runtime.control import failures
from runtime.control.membership import queries
from runtime.status.outcome import list_failures
from tests.sim.job import play
from tests.sim.mutants import MUTANTS, PROMISING_SEEDS, mutated
from tests.sim.phases import TRANSITIONS
from tests.sim.referee import Violation, demand


@pytest.mark.timeout(0)
def test_no_schedule_breaks_a_rule() -> None:
    if "SIM_SEED" in os.environ:
        play(int(os.environ["SIM_SEED"]))
        return
    runs = int(os.environ.get("SIM_RUNS", "500"))
    seen = Counter()
    transitions = set()
    for seed in range(runs):
        job = play(seed)
        seen += job.umpire.seen + Counter(released=job.world.referee.releases)
        transitions |= job.umpire.phases.transitions
    # Only the worker of a temporary role can be killed and restarted, as in `BusyJob`.
    assert TRANSITIONS - transitions == {("stopping", "renewing"), ("stopping", "waiting")}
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
        "dropped",
        "stayed",
        "left a failing host",
        "earned",
        "together",
        0,
        1,
        69,
        130,
    ):
        assert seen[what] > runs / 100, seen


@pytest.mark.parametrize("seed", [1023, 2509, 5411, 5812])
def test_rare_schedules_with_unfit_hosts_break_no_rule(seed: int) -> None:
    """In the first, the only idle host is reserved. In the others, a dropped host joins again."""
    play(seed)


def test_an_unfit_host_may_end_a_role_that_never_restarts_after_a_failure() -> None:
    play(703458)


def test_partners_whose_failures_are_reported_in_reverse_break_no_rule() -> None:
    play(11613)


def test_a_seed_decides_everything() -> None:
    first, again, other = (play(seed).world.master.plane.dump() for seed in (7, 7, 8))
    assert first == again != other


def _compare_with_true_clocks(seed: int) -> None:
    def decide(skew_s: float) -> object:
        job_state = play(seed, skew_s).world.job_state
        end = queries.wait_for_end(job_state)
        order = [failure.name for failure in list_failures(end)]
        return end.code, end.restarts, order, job_state.roles

    demand(decide(0.0) == decide(3600.0), "the clocks decide in seed", seed)


def test_the_clocks_of_the_hosts_decide_nothing() -> None:
    for seed in range(40):
        _compare_with_true_clocks(seed)


def test_a_machine_that_compares_wall_clocks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = mutated(failures.sort_causes_first, "death.host_time + offsets[death.host]", "death.at")
    monkeypatch.setattr(failures.sort_causes_first, "__code__", wrong)
    with pytest.raises(Violation, match="the clocks decide"):
        list(map(_compare_with_true_clocks, range(1000)))


@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_machine_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """By a rule: a mutant that only crashes does not count."""
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    seeds = sorted(range(2000), key=lambda seed: seed != PROMISING_SEEDS.get(name))
    with pytest.raises(Violation):
        all(map(play, seeds))
