"""Compute which source of a blend gives the sample at each position.

A blend is one endless sequence. Its sources are the leaves of a binary tree, and each fork deals
the positions that reach it to its two sides, as evenly as whole numbers allow. So any position is
computed directly, in as many steps as the tree is deep.

Each fork rounds by half a sample at most, and a source inherits of that error only its own share
of the fork. The tree is Huffman's, in which weights grow towards the root at least as Fibonacci's
numbers do. So the errors add up to less than 2 samples, however many sources there are.

Checkpoints store positions, so this order must be the same in every release.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import NamedTuple

WEIGHT_RESOLUTION = 10**12
"""The total to which weights are scaled as integers, so that 70 : 30 and 0.7 : 0.3 are the same."""


class _BlendNode(NamedTuple):
    """A node of the binary tree that assigns positions to sources: a leaf, or a fork with two
    `sides`.

    Each leaf is one source. Nodes are ordered by weight, then by number.
    """

    parts: int
    number: int
    sides: tuple[_BlendNode, _BlendNode] | None = None

    def count_left_positions(self, dealt: int) -> int:
        """Count how many of the first `dealt` positions of this fork go to its left side."""
        assert self.sides is not None
        left_parts = self.sides[0].parts
        return (2 * dealt * left_parts + self.parts) // (2 * self.parts)


class BlendOrder:
    """The order in which a blend takes samples from its sources, in proportion to `weights`.

    Sources are numbered from 0, and one of weight 0 gets no position. Stored weights have been
    normalized, and doing that again might round them otherwise.
    """

    def __init__(self, weights: Sequence[float], is_normalized: bool = False) -> None:
        total = 1 if is_normalized else sum(map(Fraction, weights))
        self.parts = [
            max(1, round(Fraction(weight) / total * WEIGHT_RESOLUTION)) if weight else 0
            for weight in weights
        ]
        nodes = sorted(
            _BlendNode(parts, source) for source, parts in enumerate(self.parts) if parts
        )
        for number in range(len(weights), len(weights) + len(nodes) - 1):
            lighter = heapq.heappop(nodes)
            heavier = heapq.heappop(nodes)
            fork = _BlendNode(lighter.parts + heavier.parts, number, (lighter, heavier))
            heapq.heappush(nodes, fork)
        self._root = nodes[0]

    def locate(self, position: int) -> tuple[int, int]:
        """Return the source of a position, and how many samples that source has given before."""
        node = self._root
        while node.sides is not None:
            left, right = node.sides
            went_left = node.count_left_positions(position)
            if node.count_left_positions(position + 1) > went_left:
                node = left
                position = went_left
            else:
                node = right
                position -= went_left
        return node.number, position

    def count(self, length: int) -> list[int]:
        """Count how many of the first `length` positions each source has."""
        counts = [0] * len(self.parts)
        pending = [(self._root, length)]
        while pending:
            node, dealt = pending.pop()
            if node.sides is None:
                counts[node.number] = dealt
            else:
                went_left = node.count_left_positions(dealt)
                pending.append((node.sides[0], went_left))
                pending.append((node.sides[1], dealt - went_left))
        return counts

    def find_first_exhausted(self, sizes: Sequence[int]) -> int:
        """Return the longest epoch length at which no source has to repeat a sample."""

        def has_repeat(counts: list[int]) -> bool:
            return any(count > size for count, size in zip(counts, sizes, strict=True))

        return self._find_shortest_length(has_repeat) - 1

    def find_all_exhausted(self, sizes: Sequence[int]) -> int:
        """Return the shortest epoch length at which every source has given all of its samples."""

        def has_all(counts: list[int]) -> bool:
            sources = zip(counts, sizes, self.parts, strict=True)
            return all(count >= size for count, size, parts in sources if parts)

        return self._find_shortest_length(has_all)

    def _find_shortest_length(self, is_enough: Callable[[list[int]], bool]) -> int:
        """Find the first length whose counts are enough, as those of all greater ones must be."""
        low = 0
        high = 1
        while not is_enough(self.count(high)):
            high *= 2
        # Search by hand, since a length may exceed the machine integers that `bisect` needs.
        while low < high:
            middle = (low + high) // 2
            if is_enough(self.count(middle)):
                high = middle
            else:
                low = middle + 1
        return low
