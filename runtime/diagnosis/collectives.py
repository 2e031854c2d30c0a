"""Compare the ranks of each process group: who is missing from a collective, and who differs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod

from runtime.diagnosis import stack_clues
from runtime.diagnosis.observations import ObservedWorker
from runtime.diagnosis.worker_state import Collective, ProcessGroupState
from runtime.job import format_actor_name

# In other operations, such as all_to_all, gather and scatter, the ranks' inputs may differ.
_OPERATIONS_WITH_EQUAL_INPUTS = {
    "all_reduce",
    "allreduce_coalesced",
    "broadcast",
    "reduce",
    "all_gather_into_tensor",
    "_all_gather_base",
    "_allgather_base",
    "reduce_scatter_tensor",
    "_reduce_scatter_base",
}

_GroupKey = tuple[str, str, int]
"""A group's world, name and first member. Groups with other members may have the same name."""


@dataclass(eq=False)
class Attendance:
    """Where the members of a process group stand in one of its collectives."""

    inside: dict[ObservedWorker, Collective] = field(default_factory=dict)
    """The members that have entered the collective and not completed it."""
    missing: list[ObservedWorker] = field(default_factory=list)
    """The members that have not entered it, or that cannot go on with it."""
    unclear: list[ObservedWorker] = field(default_factory=list)
    """The members that have no record of it, but whose stack is in `torch.distributed`."""
    finished: list[ObservedWorker] = field(default_factory=list)
    """The members that have completed it."""
    unknown_ranks: list[int] = field(default_factory=list)
    """The members that cannot be matched with a worker of the job."""

    def list_awaited(self) -> list[ObservedWorker]:
        """Return the members that hold the collective up."""
        if self.missing or self.unclear:
            return self.missing or self.unclear
        # A few ranks that got through while most did not have probably run something else.
        if not self.unknown_ranks and len(self.finished) < len(self.inside):
            return self.finished
        return []

    def list_sides(self) -> list[list[ObservedWorker]]:
        """Group the members inside by operation and input, with the smallest group first."""
        sides = defaultdict(list)
        for worker, collective in self.inside.items():
            sides[collective.operation, describe_input(collective)].append(worker)
        return sorted(sides.values(), key=len)


def describe_input(collective: Collective) -> str:
    """Describe the input on which all ranks must agree, as "100 × Float", or return ""."""
    if collective.operation not in _OPERATIONS_WITH_EQUAL_INPUTS or not collective.input_sizes:
        return ""
    # The shapes may differ, since a collective sees only flat memory.
    element_count = sum(map(prod, collective.input_sizes))
    types = "/".join(dict.fromkeys(collective.input_types))
    return f"{element_count} × {types or 'element'}"


class ProcessGroups:
    """The process groups of a job, put together from what each rank says about itself."""

    def __init__(self, workers: Mapping[str, ObservedWorker]) -> None:
        self._workers = workers
        self._states: dict[tuple[_GroupKey, int], ProcessGroupState] = {}
        self._workers_by_world: dict[str, dict[int, ObservedWorker]] = defaultdict(dict)
        self._attendances: dict[tuple[_GroupKey, int], Attendance] = {}
        self._rank_offsets: dict[str, Counter[tuple[str, int]]] = defaultdict(Counter)
        for worker in workers.values():
            for group in worker.state.groups if worker.answers else ():
                self._states[_identify_group(group), group.own_rank] = group
                self._workers_by_world[group.world][group.own_rank] = worker
                offset = group.own_rank - worker.activity.rank
                self._rank_offsets[group.world][worker.activity.role, offset] += 1

    def check_attendance(self, group: ProcessGroupState, number: int) -> Attendance:
        """Return where the members of `group` stand in its collective `number`."""
        key = (_identify_group(group), number)
        if key not in self._attendances:
            attendance = Attendance()
            for rank in group.members:
                self._add_member(attendance, group, rank, number)
            self._attendances[key] = attendance
        return self._attendances[key]

    def _add_member(
        self, attendance: Attendance, group: ProcessGroupState, rank: int, number: int
    ) -> None:
        worker = self._find_worker(group.world, rank)
        if worker is None:
            attendance.unknown_ranks.append(rank)
            return
        state = self._states.get((_identify_group(group), rank))
        if state is None:
            if _may_be_in_collective(worker):
                attendance.unclear.append(worker)
            else:
                attendance.missing.append(worker)
            return
        collective = next((c for c in state.open_collectives if c.number == number), None)
        if collective is not None:
            attendance.inside[worker] = collective
        elif state.last_entered < number:
            attendance.missing.append(worker)
        else:
            attendance.finished.append(worker)

    def _find_worker(self, world: str, rank: int) -> ObservedWorker | None:
        """Return the worker that has `rank` in the default group `world`, if that can be told."""
        worker = self._workers_by_world[world].get(rank)
        if worker is not None:
            return worker
        # A worker that gives no answer cannot tell its rank. But the workers of a role have
        # consecutive ranks, so it follows from those of the others.
        candidates = []
        for role, offset in self._rank_offsets[world]:
            worker = self._workers.get(format_actor_name(role, rank - offset))
            if worker is not None and not (worker.answers and worker.state.groups):
                candidates.append(worker)
        if len(candidates) == 1:
            return candidates[0]
        return None


def _may_be_in_collective(worker: ObservedWorker) -> bool:
    """Return whether a worker that has reported nothing about a group seems to wait in it."""
    has_working_recorder = bool(worker.answers) and not worker.state.recorder_problem
    if worker.is_halted or has_working_recorder or worker.main_stack is None:
        return False
    frames = worker.main_stack.frames
    return stack_clues.is_in_torch_distributed(frames) or stack_clues.is_in_backward(frames)


def _identify_group(group: ProcessGroupState) -> _GroupKey:
    return group.world, group.name, group.members[0] if group.members else -1
