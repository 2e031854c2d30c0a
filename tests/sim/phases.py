"""Check the workers of a simulated job against the table of phases in the docstring of `Actor`."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any

from runtime.control.membership.records import Actor
from tests.sim.referee import demand

_ROWS = re.findall(r"^ +(\w+) +(\S+) +(yes|no) +(.+)$", Actor.__doc__, re.MULTILINE)
_PHASE_BY_FLAGS = {
    (order.strip("-"), start_pending == "yes"): phase
    for phase, orders, start_pending, _ in _ROWS
    for order in orders.split("/")
}
TRANSITIONS = {(row[0], following) for row in _ROWS for following in row[-1].split(", ")}


class PhaseChecker:
    def __init__(self) -> None:
        self.transitions: set[tuple[str, str]] = set()
        """Those that have happened."""
        self._phases: dict[tuple[str, int], tuple[str, int]] = {}
        """The phase and the incarnation of each worker, by its name and its role's addition."""

    def check(self, job: Any) -> None:
        """Demand that each worker is in a phase of the table, and has got there as it allows."""
        phases = {}
        for role in job.roles.values():
            for actor in () if role.is_external else role.actors:
                phase = _PHASE_BY_FLAGS.get((actor.desired, actor.start_pending))
                demand(phase, actor, "is in no phase")
                demand(actor.desired or not actor.live, actor, "is live without a process")
                before, incarnation = self._phases.get((actor.name, role.added), ("waiting", None))
                path = [before, phase]
                if incarnation != actor.incarnation:
                    demand(actor.incarnation >= 0, actor, "is not started")
                    path = [before, "waiting", "running", phase]
                for old, new in pairwise(path):
                    if old != new:
                        demand((old, new) in TRANSITIONS, actor, "goes from", old, "to", new)
                        self.transitions.add((old, new))
                demand(path != ["waiting", "running"], actor, "runs without a new incarnation")
                phases[actor.name, role.added] = phase, actor.incarnation
        self._phases = phases
