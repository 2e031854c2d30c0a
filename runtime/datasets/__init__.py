"""Decide which rank reads which sample, and read it.

Begin with `source.py` and `cursors.py`. A *source* has the samples of an epoch in one order, and
a *position* is a place in that order. A *cursor* deals positions to a rank, as *tasks*. Then read
`loading.py`, which turns tasks into batches.

    what programs call    loading (`loader`), dataset (`ShardedDataset`), blend, registry,
                          iterator (`ShardIterator`); public exports the first two
    results of calls      rollouts/
    the sources           map_source, file_source, blend; opening chooses among them
    their orders          permutation, order, blend_order
    where a rank is       cursors, leases (dynamic mode), groups (which ranks share a source),
                          progress (a cursor and the loop that moves it)
    tasks into batches    stages, batches; offload and helpers do it in other processes
    under accelerate      accelerating, prepared, gathering, callers, trainer
    registering files     finding, splits, braces, storage, index
    reading files         samples, by way of cache/ and formats/; read_ahead
    comparing datasets    fingerprint
    pickles of 0.1        pipeline
    readers of one's own  shares, ring

A *shard* is a run of `shard_size` samples of registered files, which is shuffled or leased as one.
To *mix* is to shuffle the samples of several shards together; to *blend* is to take from several
sources by weights. A *part* is a run of one file's samples, and an *entry* is what the cache keeps
of it. A *mark* is a byte offset in formats/ and cache/; elsewhere it tells how far a loop is.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

if TYPE_CHECKING:
    from runtime.datasets.iterator import Shard as Shard
    from runtime.datasets.iterator import ShardIterator as ShardIterator
    from runtime.datasets.prefetch.offload import patch_dataloader as patch_dataloader
    from runtime.datasets.public import ShardedDataset as ShardedDataset
    from runtime.datasets.registry import DatasetRegistry as DatasetRegistry
    from runtime.datasets.registry import ShardAssignment as ShardAssignment
    from runtime.datasets.ring import ConsistentHash as ConsistentHash

_EXPORTS = LazyExports(
    __name__,
    {
        "runtime.datasets.iterator": ["Shard", "ShardIterator"],
        "runtime.datasets.prefetch.offload": ["patch_dataloader"],
        "runtime.datasets.public": ["ShardedDataset"],
        "runtime.datasets.registry": ["DatasetRegistry", "ShardAssignment"],
        "runtime.datasets.ring": ["ConsistentHash"],
    },
)
__all__ = _EXPORTS.names
__dir__ = _EXPORTS.list_names
if not TYPE_CHECKING:
    __getattr__ = _EXPORTS.find
