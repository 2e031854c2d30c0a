"""Compute a shuffled order of any length block by block, without holding all of it.

Checkpoints store positions in it, so it must be the same in every release. That rules out the
generators of libraries.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from runtime.base.hashing import stable_hash

_FEISTEL_ROUNDS = 8
_POSITIONS_PER_BLOCK = 4096
"""The number of positions that are computed at once, since each call of numpy has a fixed cost."""
_MIN_HALF_BITS = 4
"""A Feistel network with narrower halves prefers some orders to others."""


class Permutation:
    """The numbers below `length`, in an order that follows from `seed` and `epoch`.

    A Feistel network permutes the numbers below a power of four. A result that is too large goes
    through it again ("cycle walking"), which leaves a permutation of the numbers below `length`.
    """

    def __init__(self, length: int, seed: int, epoch: int) -> None:
        self.epoch = epoch
        self._length = length
        bits = (length - 1).bit_length()
        self._half_bits = max(_MIN_HALF_BITS, (bits + 1) // 2)
        self._keys = [np.uint64(stable_hash(f"{seed} {epoch} {n}")) for n in range(_FEISTEL_ROUNDS)]
        self._block_start = -1
        self._block: list[int] = []

    def look_up(self, positions: Sequence[int]) -> list[int]:
        """Return the numbers at these positions. Neighbouring positions are the cheapest."""
        numbers = []
        for position in positions:
            offset = position % _POSITIONS_PER_BLOCK
            if position - offset != self._block_start:
                self._compute_block(position - offset)
            numbers.append(self._block[offset])
        return numbers

    def _compute_block(self, start: int) -> None:
        """Compute the numbers at the block of positions that begins at `start`."""
        end = min(start + _POSITIONS_PER_BLOCK, self._length)
        numbers = self._encrypt(np.arange(start, end, dtype=np.uint64))
        too_large = np.flatnonzero(numbers >= self._length)
        while too_large.size:
            numbers[too_large] = self._encrypt(numbers[too_large])
            too_large = too_large[numbers[too_large] >= self._length]
        self._block = numbers.tolist()
        self._block_start = start

    def _encrypt(self, numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
        """Permute numbers below the network's power of four."""
        shift = np.uint64(self._half_bits)
        mask = np.uint64((1 << self._half_bits) - 1)
        left = numbers >> shift
        right = numbers & mask
        for key in self._keys:
            # One Feistel round: the halves swap places, and the old right one scrambles the other.
            scrambled_left = left ^ (mix_bits(right + key) & mask)
            left = right
            right = scrambled_left
        return (left << shift) | right


def mix_bits(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply the final step of SplitMix64, in which each bit affects all others."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))
