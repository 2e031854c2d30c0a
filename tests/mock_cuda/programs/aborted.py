"""Hold each step of a loop whose third all-reduce times out, and is aborted by torch."""

import datetime
import os

import pytest
import torch
import torch.distributed as dist

import runtime

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
groups = [dist.new_group() for _ in range(2)]
state = {"total": torch.ones(4).cuda()}
checkpoints = runtime.CheckpointManager("steps")


def add_up(step, group):
    state["total"].copy_(torch.full((4,), float(step)))
    dist.all_reduce(state["total"], group=group)


for step, group in enumerate(groups, start=1):
    add_up(step, group)
    checkpoints.save(state, step, durable=False)

# Each rank waits in another group, so no data arrives.
dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=2), groups[rank])
add_up(3, groups[rank])
for durable in (False, True):
    with pytest.raises(runtime.CheckpointError, match="has timed out or failed"):
        checkpoints.save(state, 3, durable=durable)
print("passed")
os._exit(0)
