"""Decide which rank reads which sample, and read it.

Begin with `source.py` and `cursors.py`. Then read `loading.py`, which turns tasks into batches.
Users' pickles of datasets and loaders name most files here, so those cannot move.

A *source* has the samples of an epoch in one order, and a *position* is a place in that order. A
*cursor* deals positions to one rank, as *tasks*. To *mix* is to shuffle the samples of several
shards together, and to *blend* is to take from several sources by weights. A *part* is a run of one
file's samples. A *mark* tells how far a loop is, except in `formats/` and `cache/`.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

if TYPE_CHECKING:
    from runtime.datasets.iterator import Shard as Shard
    from runtime.datasets.iterator import ShardIterator as ShardIterator
    from runtime.datasets.prefetch.offload import patch_dataloader as patch_dataloader
    from runtime.datasets.public import ShardedDataset as ShardedDataset
    from runtime.datasets.registry import DatasetRegistry as DatasetRegistry
    from runtime.datasets.registry import ShardAssignment as ShardAssignment
    from runtime.datasets.ring import ConsistentHash as ConsistentHash

__all__ = export_lazily(__name__)
