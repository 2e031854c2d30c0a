"""Rows into micro-batches of at most so many tokens, equally many for each shard. `lengths` is by row."""

from __future__ import annotations

import bisect
from collections.abc import Sequence

from runtime.errors import MisuseError

Micro = list[list[int]]
"""The rows of each micro-batch."""


def padded(rows: Sequence[int], lengths: Sequence[int], shards: int, budget: int) -> list[Micro]:
    """A micro-batch costs its rows times its longest one, so rows of like length go together."""
    found: list[Micro] = [[] for _ in range(shards)]
    for number, row in enumerate(sorted(rows, key=lengths.__getitem__)):
        own = found[number % shards]
        if not own or (len(own[-1]) + 1) * lengths[row] > budget:
            own.append([])
        own[-1].append(row)
    return [_split(own, max(map(len, found))) for own in found]


def packed(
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
