"""Declare what the hosts and the master exchange to measure how long the ranks wait.

The master cannot take in every arrival of thousands of ranks. But a rank's wait in a collective
follows from its own entry and from the last one, so each host measures its own ranks:

1. Each host sends a `WorldSummary`, with the first and the last entry among its own ranks.
2. The master merges those, and sends the result back as `WorldTimes`.
3. Each host answers with the `StepWaits` of its ranks.

All times are times of day on the master's host, in seconds.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, starmap
from typing import NamedTuple

from runtime.base.messages import Payload
from runtime.diagnosis.rank_blocks import RankBlock, unfold_ranks


class AgentOnHost(NamedTuple):
    """A host's name, with the peer name of its agent. Under torchrun, a host may have several."""

    name: str
    agent: str


class ClockOffset(NamedTuple):
    """How far a host's clock is ahead of the master's, and by how much that can be wrong."""

    ahead_s: float = 0.0
    error_s: float = 0.0


class GroupTimes(Payload):
    """When the first and the last of some members have entered each collective of their group."""

    member_blocks: tuple[RankBlock, ...]
    """All members of the group."""
    number_ranges: list[tuple[int, int]]
    """The numbers of the collectives, as the start and the stop of each range."""
    first_entries: bytes
    """An array of doubles. In a broadcast or a scatter, only the first member's entry counts."""
    last_entries: bytes
    recorder_count: int = 1
    """How many members these times are from."""
    clock_error_s: float = 0.0
    """By how much the difference between the times of two members can be wrong."""

    def has_all_members(self) -> bool:
        """Return whether these times are from all members of the group."""
        return self.recorder_count >= len(unfold_ranks(self.member_blocks))

    def iterate_numbers(self) -> Iterator[int]:
        """Yield the numbers of the collectives in ascending order."""
        return chain.from_iterable(starmap(range, self.number_ranges))

    def index_entries(self) -> dict[int, tuple[float, float]]:
        """Return the first and the last entry of each collective, by its number."""
        entries = zip(array("d", self.first_entries), array("d", self.last_entries), strict=True)
        return dict(zip(self.iterate_numbers(), entries, strict=True))


class WorldSummary(Payload):
    """What the ranks of one default group have recorded on one host."""

    workers: dict[str, int]
    """The rank of each worker, by its name."""
    groups: dict[str, GroupTimes]
    """The groups with several members, by a name that is the same on all hosts."""
    recorded_since: float
    """The time from which on the recorders of all these ranks hold every collective."""
    step_ends: list[tuple[str, int]]
    """The group and the number of one collective in each step of the host's lowest rank."""
    bucket_sizes: list[int]
    """The sizes of that rank's DDP buckets."""
    clock_error_s: float


class WorldTimes(Payload):
    """What a host needs to know of the other hosts, to measure the waits of its own ranks."""

    groups: dict[str, GroupTimes]
    boundaries: list[float]
    """The times between which the steps lie, in ascending order."""
    bucket_sizes: list[int]


class RankWait(NamedTuple):
    """The totals of one rank in one step."""

    wait_s: float
    lateness_s: float
    """How long after the first member it has entered its collectives."""
    error_s: float
    """How much of either the error of the clocks can explain."""


class StepWaits(Payload):
    """What the ranks of one default group have waited on one host, in one step."""

    waits: list[RankWait]
    """These are in the order of `WorldSummary.workers`."""
    groups: set[str]
    """The groups in which these ranks have met."""
    uses_nccl: bool = False


def pack_times(
    member_blocks: tuple[RankBlock, ...],
    numbers: Iterable[int],
    first_entries: Iterable[float],
    last_entries: Iterable[float],
) -> GroupTimes:
    """Return the times of the collectives with these ascending numbers, packed for sending."""
    ranges: list[tuple[int, int]] = []
    for number in numbers:
        continues_range = ranges and ranges[-1][1] == number
        start = ranges.pop()[0] if continues_range else number
        ranges.append((start, number + 1))
    first_bytes = array("d", first_entries).tobytes()
    last_bytes = array("d", last_entries).tobytes()
    return GroupTimes(member_blocks, ranges, first_bytes, last_bytes)


def merge_times(parts: Sequence[GroupTimes]) -> GroupTimes:
    """Merge the times of several members of a group, for the collectives that all have recorded."""
    common = set(parts[0].iterate_numbers())
    for part in parts[1:]:
        common.intersection_update(part.iterate_numbers())

    first_rows = []
    last_rows = []
    for part in parts:
        is_common = bytes(map(common.__contains__, part.iterate_numbers()))
        first_rows.append(compress(memoryview(part.first_entries).cast("d"), is_common))
        last_rows.append(compress(memoryview(part.last_entries).cast("d"), is_common))
    # Use comprehensions, and not `map`, which would hold the GIL for all of a large group.
    first_entries = [min(column) for column in zip(*first_rows, strict=True)]
    last_entries = [max(column) for column in zip(*last_rows, strict=True)]
    merged = pack_times(parts[0].member_blocks, sorted(common), first_entries, last_entries)
    merged.recorder_count = sum(part.recorder_count for part in parts)
    return merged
