"""Decide whether all samples of registered files are shuffled together by default.

A batch of that order needs parts from all over the corpus. So it is chosen only where the cache can
keep the whole corpus, and where the first batch takes at most twice as long as with `DEFAULT_MIX`.
The answer decides the order of the samples, so it must not depend on a host's free disk space.
"""

from __future__ import annotations

import math

from runtime.datasets.index import Index
from runtime.storage.paths import is_url

DEFAULT_MIX = 16
"""How many shards are shuffled together if not all are."""

_MAX_BYTES = 8 << 30
_MAX_PRECACHED_BYTES = 2 << 30
"""`samples.py` caches so much at once. It may change that, but this number decides the order."""
_MAX_CACHED_GIB = 50
"""The cache has this limit by default. A higher one leaves the order as it is."""
_PARQUET_GROWTH = 4
"""About how many times larger a parquet file is in the cache. Its footer does not tell."""
_TYPICAL_BATCH_SIZE = 256


def can_mix_all(index: Index, cache_limit_gib: int | None = None) -> bool:
    """Return whether it is both needed and cheap to shuffle all samples together.

    Give `cache_limit_gib` only if this answer will hold for all ranks.
    """
    file_bytes = sum(index.sizes)
    if index.seed is None or index.shards <= DEFAULT_MIX or file_bytes > _MAX_BYTES:
        return False
    # With `total_samples` there is no scan, so nothing is known of row groups and compression.
    if not index.firsts:
        return file_bytes <= _MAX_PRECACHED_BYTES

    cache_gib = _MAX_CACHED_GIB if cache_limit_gib is None else cache_limit_gib
    cache_bytes = min(cache_gib, _MAX_CACHED_GIB) << 30
    is_remote = is_url(index.files[0])
    if index.format != "parquet":
        # The scan reads all of these files, which takes longer than any first batch.
        return max(index.copy_bytes, file_bytes if is_remote else 0) <= cache_bytes
    if file_bytes * _PARQUET_GROWTH > cache_bytes:
        return False
    is_precached = not is_remote and file_bytes <= _MAX_PRECACHED_BYTES
    return is_precached or _has_cheap_first_batch(index)


def _has_cheap_first_batch(index: Index) -> bool:
    """Return whether mixing all shards at most doubles the row groups that a batch converts."""
    blocks = sum(len(bounds) - 1 for bounds in index.blocks)
    blocks_per_shard = math.ceil(blocks / index.shards)
    window_blocks = _count_distinct(blocks, DEFAULT_MIX * blocks_per_shard)
    batch_blocks = _count_distinct(blocks, _TYPICAL_BATCH_SIZE)
    return batch_blocks <= 2 * _count_distinct(window_blocks, _TYPICAL_BATCH_SIZE)


def _count_distinct(choices: float, draws: int) -> float:
    """Return how many different ones are to be expected among random draws."""
    return choices * (1 - (1 - 1 / choices) ** draws)
