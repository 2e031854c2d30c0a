"""Describe the ranks of a process group in a few numbers, however many they are.

Every rank reports its groups. With plain lists, the master would decode ranks times ranks numbers.
"""

from __future__ import annotations

from functools import lru_cache

RankBlock = tuple[int, tuple[tuple[int, int], ...]]
"""The first rank of a block, and the size and the stride of each dimension, the innermost first.

A group of a device mesh is one block, also if several dimensions were flattened into it.
"""


@lru_cache(maxsize=64)
def fold_ranks(ranks: tuple[int, ...]) -> tuple[RankBlock, ...]:
    """Return the blocks from which `unfold_ranks` restores these ranks, in the same order."""
    blocks: list[RankBlock] = [(rank, ()) for rank in ranks]
    while len(merged := _merge_evenly_spaced(blocks)) < len(blocks):
        blocks = merged
    return tuple(blocks)


def _merge_evenly_spaced(blocks: list[RankBlock]) -> list[RankBlock]:
    """Replace each run of equal, evenly spaced blocks by one block with a further dimension."""
    merged: list[RankBlock] = []
    start = 0
    while start < len(blocks):
        first, dimensions = blocks[start]
        stride = blocks[start + 1][0] - first if start + 1 < len(blocks) else 0
        size = 1
        while start + size < len(blocks):
            if blocks[start + size] != (first + size * stride, dimensions):
                break
            size += 1
        merged.append((first, (*dimensions, (size, stride))) if size > 1 else blocks[start])
        start += size
    return merged


@lru_cache(maxsize=1024)
def unfold_ranks(blocks: tuple[RankBlock, ...]) -> tuple[int, ...]:
    """Return the ranks of the blocks. The cache lets the members of a group share one tuple."""
    all_ranks = []
    for first, dimensions in blocks:
        ranks = [first]
        for size, stride in dimensions:
            ranks = [rank + index * stride for index in range(size) for rank in ranks]
        all_ranks += ranks
    return tuple(all_ranks)
