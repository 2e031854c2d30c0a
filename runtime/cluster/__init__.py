"""Worker groups: one program drives many workers.

A `VirtualCluster` reserves *bundles* (room for one worker each) in the program's job. A
`WorkerGroup` adds a role on them, constructs the user's class in each worker, and calls it.

Begin with `group.py`. In the program:

    virtual, bundles      the cluster, its reservation in the master, and each group's part of it
    builder, layout       what each worker constructs, and which GPUs and variables it gets
    supervisor            starts, restarts and ends the workers of one group
    lifetimes             ends groups that are shut down or dropped
    spreading, balancing  decide which worker gets which arguments
    calls, role_group     send the calls; `multi_future` and `call_errors` give their outcome
    lockstep              keeps the ranks of a process group in step after a failure

In each worker, connected to the program by `messages`:

    group_worker          the entry, which constructs the user's object as a `HostedObject`
    step_gate             holds a call after a failed step, with the help of `collectives`
    distributed           `init_process_group` and `ddp`; `compression` and `usage` assist

On both sides: `batches` (with `columns`, `packing` and `token_budget`) and `sharding`.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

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

_EXPORTS = LazyExports(
    __name__,
    {
        "runtime.cluster.batches": ["BatchedDataDict"],
        "runtime.cluster.builder": ["WorkerBuilder"],
        "runtime.cluster.distributed": ["ddp", "init_process_group"],
        "runtime.cluster.group": ["ResourceUsage", "WorkerGroup"],
        "runtime.cluster.multi_future": ["MultiWorkerFuture"],
        "runtime.cluster.sharding": ["NamedSharding"],
        "runtime.cluster.virtual": ["VirtualCluster"],
    },
)
__all__ = _EXPORTS.names
__dir__ = _EXPORTS.list_names
if not TYPE_CHECKING:
    __getattr__ = _EXPORTS.find
