"""A role with `min_total`, in the simulated job with all its faults and further lost hosts.

SIM_RUNS works as in `test_simulation.py`.
"""

from __future__ import annotations

import os
from collections import Counter
from typing import Any

import pytest

from runtime.control.membership.messages import ReportHostGone, RestartRoles
from runtime.control.membership.recovery import missing_actors
from runtime.control.membership.scheduling import placement
from runtime.control.membership.state import JobState
from tests.sim.job import Job, play
from tests.sim.mutants import mutated
from tests.sim.referee import Violation


class SpotJob(Job):
    """The workers of "w" fill their hosts, so those of a lost one fit only on a new one."""

    host_range = (3, 4)
    spare_counts = (0, 0, 0, 1)

    def __init__(self, seed: int, skew_s: float) -> None:
        super().__init__(seed, skew_s)
        for agent in self.random.sample(self.agents[1:], self.random.randint(1, 2)):
            self.world.later(self.random.uniform(0.5, 3), self._reclaim, agent)
        if self.random.random() < 0.3:
            self.world.later(self.random.uniform(1, 4), self.agents[0].ask, RestartRoles("w"))

    def _roles(self, hosts: int) -> list[dict[str, Any]]:
        trainer = self.role("t") | {"kind": "elastic", "nnodes": [1, hosts], "nproc_per_node": 1}
        trainer |= {"total": hosts, "per_group": 1, "accelerator": 0.5}
        trainer |= {"policy": "gang", "max": 3, "driver": True}
        engines = self.role("w") | {"total": hosts, "per_group": 1, "accelerator": 1.5}
        engines |= {"policy": "one", "driver": False, "min_total": self.random.randint(1, hosts)}
        return [trainer, engines]

    def _reclaim(self, agent: Any) -> None:
        agent.die()
        if agent.node > 0:
            self.agents[0].ask(ReportHostGone(agent.node, "ssh ended"))


@pytest.mark.timeout(0)
def test_no_schedule_breaks_a_rule() -> None:
    runs = int(os.environ.get("SIM_RUNS", "1000")) // 5
    seen = sum((play(seed, job_class=SpotJob).umpire.seen for seed in range(runs)), Counter())
    for what in ("smaller", "whole again", "restarts while smaller", "too small", 0, 69):
        assert seen[what] > runs / 100, seen


MUTANTS = {
    "a role goes on with too few": (JobState.list_missing_actors, "< role.min_total", "< 0"),
    "a role needs one more": (JobState.list_missing_actors, "< role.min", "<= role.min"),
    "a loss stays a failure": (missing_actors.accept_missing_actors, "if failures:", "if False:"),
    "a smaller role cannot restart": (placement.resize_role, "role.min_total or ", ""),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_machine_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    with pytest.raises(Violation):
        all(play(seed, job_class=SpotJob) for seed in range(500))
