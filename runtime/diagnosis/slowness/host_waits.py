"""Measure how long the ranks of one host wait in their collectives, step by step.

`arrival_times.py` says what the host exchanges with the master for that.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from runtime.diagnosis.slowness.arrival_times import (
    ClockOffset,
    GroupTimes,
    RankWait,
    StepWaits,
    WorldSummary,
    WorldTimes,
    merge_times,
    pack_times,
)
from runtime.diagnosis.slowness.step_boundaries import (
    CollectiveShape,
    find_bucket_sizes,
    find_step_boundaries,
)
from runtime.diagnosis.worker_state import Arrivals
from runtime.job import parse_actor_name


class _CollectiveEntry(NamedTuple):
    """One rank's entry into one collective."""

    at: float
    number: int
    shape: CollectiveShape


class _Rank:
    """What one rank has recorded in the groups of one default group, by the master's clock."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.entries: list[_CollectiveEntry] = []
        """Its collectives in all groups, in the order in which it has entered them."""
        self.times: dict[str, GroupTimes] = {}

    def add_group(self, arrivals: Arrivals, clock_ahead_s: float) -> None:
        members = arrivals.group.members
        if len(members) < 2:
            return
        # Add the first member, since torch's name for a group is not unique in a job.
        group = f"{arrivals.group.name} from {members[0]}"
        shapes = {
            operation: CollectiveShape(group, len(members), *operation)
            for operation in set(arrivals.operations)
        }
        recorded = sorted(zip(arrivals.entered_at, arrivals.operations, strict=True))
        entries = [
            _CollectiveEntry(at - clock_ahead_s, number, shapes[operation])
            for (number, at), operation in recorded
        ]
        self.entries = sorted(self.entries + entries, key=lambda entry: entry.at)

        is_sender = self.number == members[0]
        numbers = [entry.number for entry in entries]
        firsts = [
            math.inf if each.shape.is_handout and not is_sender else each.at for each in entries
        ]
        lasts = [entry.at for entry in entries]
        self.times[group] = pack_times(arrivals.group.member_blocks, numbers, firsts, lasts)


class _SecondsByStep:
    """Totals a time over the collectives of each step.

    Times at collectives that block add up. A rank that does not block carries its lead from one
    collective to the next, so only the longest of those times counts.
    """

    def __init__(self) -> None:
        self._sums: dict[int, float] = defaultdict(float)
        self._maxima: dict[int, float] = defaultdict(float)

    def add(self, step: int, seconds: float, blocks: bool) -> None:
        if blocks:
            self._sums[step] += seconds
        elif seconds > self._maxima[step]:
            self._maxima[step] = seconds

    def __getitem__(self, step: int) -> float:
        return self._sums[step] + self._maxima[step]


class HostReading:
    """One reading of the flight recorders of a host's workers."""

    def __init__(self) -> None:
        self._ranks_by_world: dict[str, dict[str, _Rank]] = {}

    def summarize(
        self, workers: Mapping[str, Sequence[Arrivals]], clock: ClockOffset
    ) -> dict[str, WorldSummary]:
        """Take in the arrivals of each worker, and return a summary for each default group."""
        for worker, groups in workers.items():
            role = parse_actor_name(worker).role
            for arrivals in groups:
                ranks = self._ranks_by_world.setdefault(f"{role} at {arrivals.group.world}", {})
                rank = ranks.setdefault(worker, _Rank(arrivals.group.own_rank))
                rank.add_group(arrivals, clock.ahead_s)
        return {
            world: _summarize_world(ranks, clock.error_s)
            for world, ranks in self._ranks_by_world.items()
        }

    def measure_waits(self, times_by_world: Mapping[str, WorldTimes]) -> dict[str, list[StepWaits]]:
        """Return the waits in each step of these default groups, which must be in this reading."""
        return {
            world: _measure_world(self._ranks_by_world[world].values(), times)
            for world, times in times_by_world.items()
        }


def _summarize_world(ranks: Mapping[str, _Rank], clock_error_s: float) -> WorldSummary:
    parts_by_group = defaultdict(list)
    for rank in ranks.values():
        for group, times in rank.times.items():
            parts_by_group[group].append(times)

    entries = min(ranks.values(), key=lambda rank: rank.number).entries
    shapes = [entry.shape for entry in entries]
    step_ends = [entries[index] for index in find_step_boundaries(shapes)]
    oldest_entries = [rank.entries[0].at for rank in ranks.values() if rank.entries]
    return WorldSummary(
        workers={worker: rank.number for worker, rank in ranks.items()},
        groups={group: merge_times(parts) for group, parts in parts_by_group.items()},
        recorded_since=max(oldest_entries, default=-math.inf),
        step_ends=[(entry.shape.group_name, entry.number) for entry in step_ends],
        bucket_sizes=sorted(find_bucket_sizes(shapes)),
        clock_error_s=clock_error_s,
    )


def _measure_world(ranks: Iterable[_Rank], times: WorldTimes) -> list[StepWaits]:
    """Return the waits in each step, at the collectives that all members have recorded."""
    entries_by_group = {name: group.index_entries() for name, group in times.groups.items()}
    steps = [StepWaits(waits=[], groups=set()) for _ in pairwise(times.boundaries)]
    for rank in ranks:
        waits = _SecondsByStep()
        lateness = _SecondsByStep()
        errors = _SecondsByStep()
        next_entries = [*(entry.at for entry in rank.entries[1:]), math.inf]
        for (entered_at, number, shape), moved_on_at in zip(
            rank.entries, next_entries, strict=False
        ):
            group = shape.group_name
            if number not in entries_by_group[group]:
                continue
            first_entry, last_entry = entries_by_group[group][number]
            step = bisect_left(times.boundaries, last_entry) - 1
            # Skip a collective in which all have waited for their first member to hand something
            # out. It has work of its own, such as fetching samples for all, and is not slow.
            awaits_sender = first_entry == last_entry and shape.is_handout
            if awaits_sender or not 0 <= step < len(steps):
                continue

            # Do not count an NCCL collective as blocking. It blocks the GPU's stream, whereas the
            # recorded times are those of the CPU.
            is_nccl = shape.operation.startswith("nccl")
            is_bucket = shape.elements in times.bucket_sizes and shape.is_reduction
            blocks = not is_nccl and not is_bucket
            error_s = times.groups[group].clock_error_s
            has_moved_on = moved_on_at < last_entry - error_s
            if not has_moved_on:
                waits.add(step, last_entry - entered_at, blocks)
            if entered_at > first_entry:
                lateness.add(step, entered_at - first_entry, blocks)
            errors.add(step, error_s, blocks)
            steps[step].groups.add(group)
            steps[step].uses_nccl |= is_nccl

        for step, totals in enumerate(steps):
            totals.waits.append(RankWait(waits[step], lateness[step], errors[step]))
    return steps
