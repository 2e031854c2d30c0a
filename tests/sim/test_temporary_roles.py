"""Temporary roles and users' reservations, in the simulated job with all its faults.

Its workers also make clusters and add ordinary roles, which compete for the same devices.
SIM_RUNS and SIM_SEED work as in `test_simulation.py`.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from runtime.control.membership import (
    pending,
    reconcile,
    temporary_roles,
)
from runtime.control.membership.scheduling import reservations, room, strategies
from tests.sim.mutants import mutated
from tests.sim.referee import Violation
from tests.sim.temporary_roles import (
    play,
)


@pytest.mark.timeout(0)
def test_no_schedule_breaks_a_rule() -> None:
    if "SIM_SEED" in os.environ:
        play(int(os.environ["SIM_SEED"]))
        return
    runs = int(os.environ.get("SIM_RUNS", "1000")) // 10
    seen = sum(map(play, range(runs)), Counter())
    cases = ["was pending", "moved", "lost its owner", "in a bundle", "lost a bundle"]
    assert [case for case in cases if not seen[case]] == []


MUTANTS = {
    "an alias is given twice": (temporary_roles.add_role, "options.alias is not None", "False"),
    "a role outlives its owner": (temporary_roles._find_cause_of_end, "if role.lost_owner", "if 0"),
    "a dead role stays": (temporary_roles._find_cause_of_end, "if role.actors and", "if 0 and"),
    "callers of a removed role wait on": (temporary_roles.remove_role, "in actor_names:", "in ():"),
    "workers take no room": (room.FreeRoom.__init__, "in role.actors:", "in ():"),
    "licences are not counted": (room.Room.take, "if is_missing", "if False"),
    "bundles share a host": (strategies.place_bundles, '== "strict_spread"', "is None"),
    "nothing is placed later": (reconcile._hand_out_room, '== "running"', "is None"),
    "roles stay pending at the end": (pending.give_up, "job.pending_roles.values()", "()"),
    "lost bundles stay": (reservations.give_up_lost_bundles, "bundle.node == node", "False"),
}


@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_machine_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    with pytest.raises(Violation):
        list(map(play, range(500)))
