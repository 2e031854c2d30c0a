"""The order of an epoch: which sample stands at which *position*. It follows from seed and epoch alone.

Checkpoints store positions, so these functions must give the same in every release; hence no library's generator.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache

import numpy as np

from runtime.datasets.ring import stable_hash


@lru_cache(8)
def shuffled(count: int, seed: int | None, *key: int) -> Sequence[int]:
    """The numbers below `count`, sorted by their SplitMix64 hash; without a seed as they are."""
    if seed is None:
        return range(count)
    mixed = np.arange(count, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(
        stable_hash(str((seed, *key)))
    )
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    order: list[int] = np.argsort(mixed).tolist()
    return order


class Order:
    """The shards of an epoch, one after the other. A shard's number in this order is its *place*."""

    def __init__(self, total: int, shard_size: int, seed: int | None, epoch: int) -> None:
        self._size, self._lack = shard_size, -total % shard_size
        self.shards = shuffled(-(-total // shard_size), seed, epoch)
        self._short = self.shards.index(len(self.shards) - 1)
        """The place of the dataset's last shard, which has `_lack` samples fewer than the others."""

    def start(self, place: int) -> int:
        """The position at which a place begins; past the last one, the epoch's end."""
        return min(place, len(self.shards)) * self._size - self._lack * (place > self._short)

    def place(self, position: int) -> int:
        return (position + self._lack * (position >= self.start(self._short + 1))) // self._size

    def runs(self, start: int, end: int, together: int = 1) -> Iterator[tuple[int, int, int]]:
        """Positions, cut into groups of so many places: the group's first place, and the range within the group."""
        while start < end:
            first = self.place(start) // together * together
            base, stop = self.start(first), min(end, self.start(first + together))
            yield first, start - base, stop - base
            start = stop
