"""Rows into micro-batches of at most so many tokens, equally many for each shard. `lengths` is by row."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from itertools import pairwise

from runtime.errors import MisuseError

Micro = list[list[int]]
"""The rows of each micro-batch."""


def plan_padded(
    rows: Sequence[int], lengths: Sequence[int], shards: int, budget: int
) -> list[Micro]:
    """Deal the rows to the shards by length. A micro-batch costs its rows times its longest one.

    Shards wait for each other after each micro-batch, so all are cut at the same rows.
    """
    by_length = sorted(rows, key=lengths.__getitem__)
    dealt = [by_length[shard::shards] for shard in range(shards)]
    found = _cut_together(dealt, lengths, budget)
    if max(map(len, found)) > min(map(len, dealt)):
        # A shard with a row less cannot fill so many micro-batches. Cut alone, there may be fewer.
        found = [_cut_together([own], lengths, budget)[0] for own in dealt]
    count = max(map(len, found))
    return [_split(own, count) for own in found]


def _cut_together(dealt: list[list[int]], lengths: Sequence[int], budget: int) -> list[Micro]:
    """Begin a micro-batch in all shards where one of them needs it. Their rows ascend in length."""
    starts: list[int] = []
    for place in range(len(dealt[0])):
        longest = max(lengths[own[place]] for own in dealt if place < len(own))
        if not starts or (place - starts[-1] + 1) * longest > budget:
            starts.append(place)
    bounds = list(pairwise([*starts, len(dealt[0])]))
    return [[own[start:end] for start, end in bounds if start < len(own)] for own in dealt]


def plan_packed(
    rows: Sequence[int], lengths: Sequence[int], shards: int, budget: int, *, in_order: bool
) -> list[Micro]:
    """A micro-batch costs the sum of its rows. The longest row goes first, to where it leaves least room."""
    bins: Micro = []
    rooms: list[tuple[int, int]] = []  # sorted: the tokens left in a bin, and its number
    for row in rows if in_order else sorted(rows, key=lambda row: -lengths[row]):
        if (at := bisect.bisect(rooms, (lengths[row], -1))) < len(rooms):
            room, number = rooms.pop(at)
        else:
            room, number = budget, len(bins)
            bins.append([])
            if in_order:  # earlier bins take no more
                rooms.clear()
        bins[number].append(row)
        bisect.insort(rooms, (room - lengths[row], number))
    bins = _split(bins, len(bins) + -len(bins) % shards)
    if not in_order:  # shards wait for each other after each micro-batch
        bins.sort(key=lambda some: -sum(map(lengths.__getitem__, some)))
    return [bins[shard::shards] for shard in range(shards)]


def _split(batches: Micro, count: int) -> Micro:
    """Halve the fullest until there are so many."""
    while len(batches) < count:
        if len(fullest := max(batches, key=len, default=[])) < 2:
            raise MisuseError(
                "too few rows to give all shards equally many micro-batches: make them a multiple of the shards"
            )
        at = batches.index(fullest)
        batches[at : at + 1] = fullest[: len(fullest) // 2], fullest[len(fullest) // 2 :]
    return batches
