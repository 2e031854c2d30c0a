"""Measure, step by step, how long the ranks wait for each other in their collectives.

All ranks of a job have the same step time, however slow one of them is. But the slow one waits less
than the others. So a rank's *delay* in a step is how much less it has waited than the other members
of its groups. A rank that is late in one group because it has waited in another has no delay.

This is the master's part of the measurement, and `host_waits.py` is the hosts'.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median_high
from typing import NamedTuple

from runtime.diagnosis.rank_blocks import unfold_ranks
from runtime.diagnosis.slowness.arrival_times import (
    AgentOnHost,
    GroupTimes,
    RankWait,
    StepWaits,
    WorldSummary,
    WorldTimes,
    merge_times,
    pack_times,
)
from runtime.job import parse_actor_name

_MAX_RANK_STEPS = 128_000
"""How many ranks times steps one reading measures at most. They take the master about a second."""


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
    clock_error: float = 0.0
    """The largest delay that the error of the clocks can explain."""


class JobReading:
    """One reading of the flight recorders of all hosts, made from their summaries.

    `measured_until` has, for each default group, the end of the last step that the caller has
    already. A group of several roles has no steps: its members do different work, so some are
    always late.
    """

    def __init__(
        self,
        hosts: Mapping[AgentOnHost, Mapping[str, WorldSummary]],
        measured_until: Mapping[str, float],
    ) -> None:
        summaries_by_world: dict[str, dict[AgentOnHost, WorldSummary]] = defaultdict(dict)
        for host, worlds in hosts.items():
            for world, summary in worlds.items():
                summaries_by_world[world][host] = summary
        self._hosts = hosts
        self._worlds = {
            world: _WorldReading(summaries, measured_until.get(world, -math.inf))
            for world, summaries in summaries_by_world.items()
            if _has_all_members(list(summaries.values()))
        }

    def list_workers(self) -> set[str]:
        """Return the names of the workers whose recorders hold any collective."""
        summaries = [summary for worlds in self._hosts.values() for summary in worlds.values()]
        return {worker for summary in summaries for worker in summary.workers}

    def list_roles_without_steps(self) -> list[str]:
        """Return the roles whose recorders are full, but hold no whole step.

        If a recorder still has room, there were no steps to miss. The role is starting, or it makes
        collectives only at its start, as many engines do.
        """
        worlds = [world for world in self._worlds.values() if not world.has_steps]
        return sorted({world.role for world in worlds if world.has_dropped_collectives()})

    def select_times(self) -> dict[AgentOnHost, dict[str, WorldTimes]]:
        """Return what each host needs to measure the new steps."""
        times: dict[AgentOnHost, dict[str, WorldTimes]] = {host: {} for host in self._hosts}
        for name, world in self._worlds.items():
            for host in world.summaries:
                times[host][name] = world.select_times(host)
        return times

    def measure_steps(
        self, hosts: Mapping[AgentOnHost, Mapping[str, Sequence[StepWaits]]]
    ) -> dict[str, list[MeasuredStep]]:
        """Return the new steps of each default group whose hosts have all sent their waits."""
        return {
            name: world.measure_steps({host: hosts[host][name] for host in world.summaries})
            for name, world in self._worlds.items()
            if world.summaries.keys() <= hosts.keys()
        }


class _WorldReading:
    """The ranks of one default group, with the times at which all members have met."""

    def __init__(
        self, summaries: Mapping[AgentOnHost, WorldSummary], measured_until: float
    ) -> None:
        self.summaries = summaries
        self._names = {
            rank: WorkerOnHost(worker, host.name)
            for host, summary in summaries.items()
            for worker, rank in summary.workers.items()
        }
        self.role = self._names[min(self._names)].role
        self._first_summary = min(summaries.values(), key=lambda each: min(each.workers.values()))
        self._groups = _merge_groups(list(summaries.values()))

        boundaries = self._find_boundaries()
        self.has_steps = len(boundaries) >= 2
        # Compare the middle of the step, and not its edge, with `measured_until`. The times shift a
        # little with each new estimate of the clocks' offsets.
        new_count = sum((begin + end) / 2 > measured_until for begin, end in pairwise(boundaries))
        step_count = min(new_count, _MAX_RANK_STEPS // len(self._names))
        self._boundaries = boundaries[-step_count - 1 :]

    def _find_boundaries(self) -> list[float]:
        """Return the times between which the steps lie that all recorders hold."""
        step_ends = self._first_summary.step_ends
        groups = {group for group, _ in step_ends}
        entries = {group: self._groups[group].index_entries() for group in groups}
        ends = {
            entries[group][number][1] for group, number in step_ends if number in entries[group]
        }
        recorded_since = max(summary.recorded_since for summary in self.summaries.values())
        return sorted(end for end in ends if end >= recorded_since)

    def has_dropped_collectives(self) -> bool:
        """Return whether some recorder no longer holds the first collective of a group."""
        groups = [times for times in self._groups.values() if times.has_all_members()]
        # A group has no collectives here if its members' records do not overlap. One recorder has
        # then dropped all that another holds.
        return any(next(times.iterate_numbers(), None) != 1 for times in groups)

    def select_times(self, host: AgentOnHost) -> WorldTimes:
        groups = {name: self._groups[name] for name in self.summaries[host].groups}
        return WorldTimes(groups, self._boundaries, self._first_summary.bucket_sizes)

    def measure_steps(self, hosts: Mapping[AgentOnHost, Sequence[StepWaits]]) -> list[MeasuredStep]:
        return [
            self._measure_step({host: steps[index] for host, steps in hosts.items()}, begin, end)
            for index, (begin, end) in enumerate(pairwise(self._boundaries))
        ]

    def _measure_step(
        self, hosts: Mapping[AgentOnHost, StepWaits], begin: float, end: float
    ) -> MeasuredStep:
        """Work out the delay of each rank from the waits of one step."""
        waits: dict[int, RankWait] = {}
        for host, step in hosts.items():
            waits.update(zip(self.summaries[host].workers.values(), step.waits, strict=True))

        waits_of_others: dict[int, float] = defaultdict(float)
        for group in {group for step in hosts.values() for group in step.groups}:
            members = unfold_ranks(self._groups[group].member_blocks)
            usual_wait_s = median_high(waits[rank].wait_s for rank in members)
            for rank in members:
                waits_of_others[rank] = max(waits_of_others[rank], usual_wait_s)

        step_s = end - begin
        delays = {}
        for rank, usual_wait_s in waits_of_others.items():
            own = waits[rank]
            # Cap the delay at how late the rank has entered its collectives. A rank that was never
            # late may have waited little, but has kept nobody waiting.
            delay_s = min(usual_wait_s - own.wait_s, own.lateness_s)
            if delay_s > own.error_s:
                delays[self._names[rank]] = min(1.0, delay_s / step_s)
        usual_wait_s = median_high(max(0.0, own.wait_s - own.error_s) for own in waits.values())
        uses_nccl = any(step.uses_nccl for step in hosts.values())
        clock_error = max(own.error_s for own in waits.values()) / step_s
        return MeasuredStep(end, delays, usual_wait_s / step_s, len(waits), uses_nccl, clock_error)


def _has_all_members(summaries: Sequence[WorldSummary]) -> bool:
    """Return whether there are groups, and all their members have answered.

    Without all ranks, one that has waited for a missing rank would seem to be slow itself.
    """
    ranks = {rank for summary in summaries for rank in summary.workers.values()}
    groups = {times.member_blocks for summary in summaries for times in summary.groups.values()}
    return bool(groups) and all(ranks.issuperset(unfold_ranks(blocks)) for blocks in groups)


def _merge_groups(summaries: Sequence[WorldSummary]) -> dict[str, GroupTimes]:
    """Return the times of each group among all its members."""
    summaries_by_group = defaultdict(list)
    for summary in summaries:
        for group in summary.groups:
            summaries_by_group[group].append(summary)

    groups = {}
    for group, hosts in summaries_by_group.items():
        times = merge_times([host.groups[group] for host in hosts])
        if not times.has_all_members():
            # Ignore the group's collectives. The member that has no record may have come last.
            times = pack_times(times.member_blocks, [], [], [])
        if len(hosts) > 1:
            times.clock_error_s = sum(sorted(host.clock_error_s for host in hosts)[-2:])
        groups[group] = times
    return groups
