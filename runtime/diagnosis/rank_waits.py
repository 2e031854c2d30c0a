"""Measure, step by step, how long the ranks wait for each other in their collectives.

All ranks of a job have the same step time, however slow one of them is. But the slow one waits less
than the others. So a rank's *delay* in a step is how much less it has waited than the other members
of its groups. A rank that is late in one group because it has waited in another has no delay.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import median_high
from typing import NamedTuple

from runtime.diagnosis.looks import HostArrivals
from runtime.diagnosis.step_boundaries import (
    CollectiveShape,
    find_step_boundaries,
    select_large_shapes,
)
from runtime.diagnosis.worker_state import Arrivals
from runtime.job import parse_actor_name


class WorkerOnHost(NamedTuple):
    """The name of a worker, and that of its host."""

    worker: str
    host: str

    @property
    def role(self) -> str:
        """Return the worker's role."""
        return parse_actor_name(self.worker).role


@dataclass(frozen=True)
class MeasuredStep:
    """What the ranks of one default group have lost in one step, as shares of the step's time."""

    end: float
    """When the step ended, as the time of day of the agent that has fetched the arrivals."""
    delays: Mapping[WorkerOnHost, float]
    """The delay of each rank that has one which the error of the clocks cannot explain."""
    usual_wait: float
    """How long the median rank has waited, at least."""
    rank_count: int
    uses_nccl: bool


class _RankArrivals(NamedTuple):
    """The arrivals of one rank in all its groups, with what is known of its host's clock."""

    name: WorkerOnHost
    groups: list[Arrivals]
    clock_ahead_s: float
    clock_error_s: float


class _RecordedGroup(NamedTuple):
    name: str
    members: tuple[int, ...]
    clock_error_s: float
    """By how much the difference between the times of two members can be wrong."""


@dataclass(slots=True)
class _Meeting:
    """One collective, with the times at which the members of its group have entered it."""

    group: _RecordedGroup
    shape: CollectiveShape
    entered_at: dict[int, float] = field(default_factory=dict)
    moved_on_at: dict[int, float] = field(default_factory=dict)
    """When each rank has entered its next collective, in any group."""


class _SecondsByRank:
    """Totals a time over the collectives of one step.

    Times at collectives that block add up. A rank that does not block carries its lead from one
    collective to the next, so only the longest of those times counts.
    """

    def __init__(self) -> None:
        self._sums: dict[int, float] = defaultdict(float)
        self._maxima: dict[int, float] = defaultdict(float)

    def add(self, rank: int, seconds: float, blocks: bool) -> None:
        if blocks:
            self._sums[rank] += seconds
        elif seconds > self._maxima[rank]:
            self._maxima[rank] = seconds

    def __getitem__(self, rank: int) -> float:
        return self._sums[rank] + self._maxima[rank]


def select_newest(groups: list[Arrivals], max_count: int) -> list[Arrivals]:
    """Return one worker's arrivals with only its newest `max_count` collectives."""
    times = sorted(at for arrivals in groups for _, at in arrivals.entered_at)
    if len(times) <= max_count:
        return groups
    selected = []
    for arrivals in groups:
        count = sum(at >= times[-max_count] for _, at in arrivals.entered_at)
        if count:
            entered_at = arrivals.entered_at[-count:]
            operations = arrivals.operations[-count:]
            selected.append(replace(arrivals, entered_at=entered_at, operations=operations))
    return selected


def measure_steps(
    hosts: Mapping[str, HostArrivals], measured_until: Mapping[str, float]
) -> dict[str, list[MeasuredStep]]:
    """Return the whole steps that all recorders hold, by a name for each default group.

    `measured_until` has, for each of those, the end of the last step that the caller has already.
    A group of several roles has no steps: its members do different work, so some are always late.
    """
    ranks_by_world: dict[str, dict[int, _RankArrivals]] = defaultdict(dict)
    for host_name, host in hosts.items():
        for worker, groups in host.workers.items():
            name = WorkerOnHost(worker, host_name)
            for arrivals in groups:
                ranks = ranks_by_world[f"{name.role} at {arrivals.group.world}"]
                rank = _RankArrivals(name, [], host.clock_ahead_s, host.clock_error_s)
                ranks.setdefault(arrivals.group.own_rank, rank).groups.append(arrivals)
    return {
        world: _measure_world(ranks, measured_until.get(world, -math.inf))
        for world, ranks in ranks_by_world.items()
    }


def _measure_world(ranks: Mapping[int, _RankArrivals], measured_until: float) -> list[MeasuredStep]:
    """Return the new steps of the ranks of one default group."""
    groups = _index_groups(ranks)
    if not groups:
        return []
    meetings, recorded_since = _match_collectives(ranks, groups)

    first_rank = min(ranks)
    sequence = [meeting for meeting in meetings if first_rank in meeting.entered_at]
    sequence.sort(key=lambda meeting: meeting.entered_at[first_rank])
    shapes = [meeting.shape for meeting in sequence]
    boundaries = sorted(_get_last_entry(sequence[index]) for index in find_step_boundaries(shapes))
    bucket_sizes = _find_bucket_sizes(shapes)

    meetings_by_step: dict[int, list[_Meeting]] = defaultdict(list)
    for meeting in meetings:
        if not _awaits_sender(meeting):
            meetings_by_step[bisect_left(boundaries, _get_last_entry(meeting)) - 1].append(meeting)

    steps = []
    for index, (begin, end) in enumerate(pairwise(boundaries)):
        # Compare the middle of the step, and not its edge, with `measured_until`. The times shift a
        # little with each new estimate of the clocks' offsets.
        is_new = (begin + end) / 2 > measured_until
        if is_new and recorded_since <= begin < end:
            steps.append(_measure_step(ranks, meetings_by_step[index], bucket_sizes, begin, end))
    return steps


def _index_groups(ranks: Mapping[int, _RankArrivals]) -> dict[tuple[str, int], _RecordedGroup]:
    """Return the groups by their name and their first member, or none if a member is missing.

    Without all ranks, one that has waited for a missing rank would seem to be slow itself.
    """
    groups = {}
    for rank in ranks.values():
        for arrivals in rank.groups:
            name = arrivals.group.name
            members = arrivals.group.members
            if len(members) < 2 or (name, members[0]) in groups:
                continue
            if not ranks.keys() >= set(members):
                return {}
            errors = {ranks[member].name.host: ranks[member].clock_error_s for member in members}
            clock_error_s = sum(sorted(errors.values())[-2:]) if len(errors) > 1 else 0.0
            groups[name, members[0]] = _RecordedGroup(name, members, clock_error_s)
    return groups


def _match_collectives(
    ranks: Mapping[int, _RankArrivals], groups: Mapping[tuple[str, int], _RecordedGroup]
) -> tuple[list[_Meeting], float]:
    """Return the collectives that all members have recorded, and since when all ranks have."""
    meetings: dict[tuple[str, int, int], _Meeting] = {}
    recorded_since = -math.inf
    for rank_number, rank in ranks.items():
        entries: list[tuple[float, _Meeting]] = []
        for arrivals in rank.groups:
            if len(arrivals.group.members) < 2:
                continue
            group = groups[arrivals.group.name, arrivals.group.members[0]]
            recorded = zip(arrivals.entered_at, arrivals.operations, strict=True)
            for (number, entered_at), (operation, elements) in recorded:
                key = (group.name, group.members[0], number)
                if key not in meetings:
                    shape = CollectiveShape(group.name, len(group.members), operation, elements)
                    meetings[key] = _Meeting(group, shape)
                entries.append((entered_at - rank.clock_ahead_s, meetings[key]))
        if not entries:
            continue

        entries.sort(key=lambda entry: entry[0])
        recorded_since = max(recorded_since, entries[0][0])
        next_entry = math.inf
        for entered_at, meeting in reversed(entries):
            meeting.entered_at[rank_number] = entered_at
            meeting.moved_on_at[rank_number] = next_entry
            next_entry = entered_at

    complete = [
        meeting
        for meeting in meetings.values()
        if len(meeting.entered_at) == len(meeting.group.members)
    ]
    return complete, recorded_since


def _get_last_entry(meeting: _Meeting) -> float:
    return max(meeting.entered_at.values())


def _awaits_sender(meeting: _Meeting) -> bool:
    """Return whether the ranks have waited for their first member to hand something out.

    That member has work of its own, such as fetching samples for all, and is not slow.
    """
    is_handout = meeting.shape.operation.endswith((":broadcast", ":scatter"))
    return is_handout and meeting.entered_at[meeting.group.members[0]] == _get_last_entry(meeting)


def _find_bucket_sizes(shapes: Sequence[CollectiveShape]) -> set[int]:
    """Return the sizes of DDP's buckets, whose all-reduces do not block the backward pass.

    The recorder does not say which collectives block. DDP's are those of a group that reduces
    tensors of several sizes and, unlike FSDP's group, gathers no weights.
    """
    sizes_by_group: dict[str, set[int]] = defaultdict(set)
    large_shapes = select_large_shapes(shapes)
    gathering_groups = {shape.group_name for shape in large_shapes if shape.is_gather}
    for shape, count in Counter(shapes).items():
        if shape.is_reduction and count > 1 and shape.group_name not in gathering_groups:
            sizes_by_group[shape.group_name].add(shape.elements)
    return {size for sizes in sizes_by_group.values() if len(sizes) > 1 for size in sizes}


def _measure_step(
    ranks: Mapping[int, _RankArrivals],
    meetings: Sequence[_Meeting],
    bucket_sizes: set[int],
    begin: float,
    end: float,
) -> MeasuredStep:
    """Work out the delay of each rank from the collectives of one step."""
    waits = _SecondsByRank()
    lateness = _SecondsByRank()
    errors = _SecondsByRank()
    uses_nccl = False
    for meeting in meetings:
        shape = meeting.shape
        # Do not count an NCCL collective as blocking. It blocks the GPU's stream, whereas the
        # recorded times are those of the CPU.
        is_nccl = shape.operation.startswith("nccl")
        uses_nccl |= is_nccl
        blocks = not is_nccl and not (shape.is_reduction and shape.elements in bucket_sizes)
        first_entry = min(meeting.entered_at.values())
        last_entry = _get_last_entry(meeting)
        error_s = meeting.group.clock_error_s
        for rank, entered_at in meeting.entered_at.items():
            has_moved_on = meeting.moved_on_at[rank] < last_entry - error_s
            if not has_moved_on:
                waits.add(rank, last_entry - entered_at, blocks)
            lateness.add(rank, entered_at - first_entry, blocks)
            errors.add(rank, error_s, blocks)

    waits_of_others: dict[int, float] = defaultdict(float)
    groups = {id(meeting.group): meeting.group for meeting in meetings}
    for group in groups.values():
        usual_wait_s = median_high(waits[rank] for rank in group.members)
        for rank in group.members:
            waits_of_others[rank] = max(waits_of_others[rank], usual_wait_s)

    step_s = end - begin
    delays = {}
    for rank, usual_wait_s in waits_of_others.items():
        # Cap the delay at how late the rank has entered its collectives. A rank that was never late
        # may have waited little, but has kept nobody waiting.
        delay_s = min(usual_wait_s - waits[rank], lateness[rank])
        if delay_s > errors[rank]:
            delays[ranks[rank].name] = min(1.0, delay_s / step_s)
    usual_wait_s = median_high(max(0.0, waits[rank] - errors[rank]) for rank in ranks)
    return MeasuredStep(end, delays, usual_wait_s / step_s, len(ranks), uses_nccl)
