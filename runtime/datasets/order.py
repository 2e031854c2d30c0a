"""Compute the order of an epoch: which sample stands at which *position*.

It follows from seed and epoch alone. Checkpoints store positions, so these functions must give the
same in every release. That rules out the generators of libraries.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from runtime.base.hashing import stable_hash
from runtime.datasets.permutation import Permutation, mix_bits


@lru_cache(8)
def make_shuffled_order(count: int, seed: int | None, *key: int) -> Sequence[int]:
    """Return the numbers below `count` in a shuffled order; without a seed, as they are."""
    if seed is None:
        return range(count)
    order: list[int] = _sort_by_hash(count, seed, *key).tolist()
    return order


def _sort_by_hash(count: int, seed: int, *key: int) -> NDArray[np.intp]:
    """Return the numbers below `count`, sorted by their SplitMix64 hash."""
    hashes = np.arange(count, dtype=np.uint64)
    hashes *= np.uint64(0x9E3779B97F4A7C15)
    hashes += np.uint64(stable_hash(str((seed, *key))))
    return np.argsort(mix_bits(hashes))


@dataclass(frozen=True, eq=False)
class Window:
    """Shards whose samples are shuffled together. `numbers` has the sample of each position."""

    places: range
    positions: range
    numbers: NDArray[np.int64]

    def find_numbers(self, positions: Sequence[int]) -> list[int]:
        """Return the numbers in the dataset of the samples at these positions."""
        start = self.positions.start
        return [self.numbers.item(position - start) for position in positions]


@dataclass(frozen=True, eq=False)
class WholeWindow:
    """All shards, shuffled together. Unlike a `Window`, it takes no time or memory to make."""

    places: range
    positions: range
    permutation: Permutation

    def find_numbers(self, positions: Sequence[int]) -> list[int]:
        """Return the numbers in the dataset of the samples at these positions."""
        return self.permutation.look_up(positions)


class EpochOrder:
    """The order of the shards in one epoch. A shard's index in that order is its *place*."""

    def __init__(self, total: int, shard_size: int, seed: int | None, epoch: int) -> None:
        self.epoch = epoch
        shard_count = (total + shard_size - 1) // shard_size
        self.shards = make_shuffled_order(shard_count, seed, epoch)
        self._seed = seed
        self._size = shard_size
        self._missing_samples = -total % shard_size
        self._short_place = self.shards.index(len(self.shards) - 1)
        """The place of the dataset's last shard, which is `_missing_samples` samples short."""

    def find_start(self, place: int) -> int:
        """Return the position of the first sample of the shard at index `place` of this order.

        Past the last shard, return the epoch's end.
        """
        position = min(place, len(self.shards)) * self._size
        if place > self._short_place:
            position -= self._missing_samples
        return position

    def find_place(self, position: int) -> int:
        """Return the index, in this order, of the shard that holds a sample position."""
        if position >= self.find_start(self._short_place + 1):
            position += self._missing_samples
        return position // self._size

    def split_into_runs(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Split a range of positions by shard. Yield each shard's index, and start and end within
        it.
        """
        while start < end:
            place = self.find_place(start)
            base = self.find_start(place)
            stop = min(end, self.find_start(place + 1))
            yield place, start - base, stop - base
            start = stop

    def make_window(self, position: int, mix: int) -> Window:
        """Return the group of `mix` shards, shuffled together, that contains a position."""
        first = self.find_place(position) // mix * mix
        places = range(first, min(first + mix, len(self.shards)))
        positions = range(self.find_start(places.start), self.find_start(places.stop))
        if position not in positions:
            raise IndexError(f"position {position} lies outside of the epoch")

        numbers = np.concatenate([self._list_numbers(place) for place in places])
        if self._seed is not None:
            numbers = numbers[_sort_by_hash(len(numbers), self._seed, self.epoch, first)]
        return Window(places, positions, numbers)

    def make_whole_window(self) -> WholeWindow:
        """Return the window of all shards."""
        assert self._seed is not None
        total = self.find_start(len(self.shards))
        permutation = Permutation(total, self._seed, self.epoch)
        return WholeWindow(range(len(self.shards)), range(total), permutation)

    def _list_numbers(self, place: int) -> NDArray[np.int64]:
        first = self.shards[place] * self._size
        count = self.find_start(place + 1) - self.find_start(place)
        return np.arange(first, first + count, dtype=np.int64)
