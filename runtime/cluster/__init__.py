"""Let one program drive many workers, in worker groups.

A `VirtualCluster` reserves bundles in the program's job. A `WorkerGroup` adds a role on them,
constructs the user's class in each worker, and calls it.

Begin with `group.py` for the program's side, and with `group_worker.py` for a worker's side.

A *placement group* here is the bundles that a cluster has on one node. *Tied workers* get the same
data. A *step* is one call to several ranks of a group. The ranks of a process group are *out of
step* if they have begun different numbers of collectives. A rank is *stranded* if it may be waiting
in a collective for ever.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

if TYPE_CHECKING:
    from runtime.cluster.batches import BatchedDataDict as BatchedDataDict
    from runtime.cluster.builder import WorkerBuilder as WorkerBuilder
    from runtime.cluster.distributed import ddp as ddp
    from runtime.cluster.distributed import init_process_group as init_process_group
    from runtime.cluster.group import ResourceUsage as ResourceUsage
    from runtime.cluster.group import WorkerGroup as WorkerGroup
    from runtime.cluster.multi_future import MultiWorkerFuture as MultiWorkerFuture
    from runtime.cluster.sharding import NamedSharding as NamedSharding
    from runtime.cluster.virtual import VirtualCluster as VirtualCluster

__all__ = export_lazily(__name__)
