"""The advice for states that need special handling works on two ranks."""

PROGRAM = """
import sys

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed._shard import sharded_tensor, sharding_spec
from torch.distributed.optim import ZeroRedundancyOptimizer

import runtime

def make_state():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 3)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.1)
    return {"model": model, "optimizer": optimizer}

def train(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(3)).square().sum().backward()
    optimizer.step()
    return [parameter.tolist() for parameter in model.parameters()]

dist.init_process_group("gloo")
rank = dist.get_rank()
manager = runtime.CheckpointManager(sys.argv[1])

spec = sharding_spec.ChunkShardingSpec(0, ["rank:0/cpu", "rank:1/cpu"])
with pytest.raises(runtime.MisuseError, match="ShardedTensor.*DTensor.*dcp_writer"):
    manager.save({"weight": sharded_tensor.ones(spec, 4, 4)}, 1)

state = make_state()
train(**state)
with pytest.raises(runtime.MisuseError, match="For each rank r in turn"):
    manager.save(state, 1)
for receiver in range(2):
    state["optimizer"].consolidate_state_dict(to=receiver)
    if receiver == rank:
        gathered = state["optimizer"].state_dict()
manager.save(state | {"optimizer": gathered}, 1).committed.result()
assert train(**manager.restore(make_state())) == train(**state)

torch.manual_seed(rank)
own_values = {f"random-{rank}": runtime.RandomState()}
dcp.save(own_values, storage_writer=manager.dcp_writer(2))
expected = torch.rand(1)
manager.restore(own_values)
assert torch.rand(1) == expected
dist.destroy_process_group()
"""


def test_following_the_advice_resumes_exactly(write, launch, tmp_path):
    job = launch("-n", "2", write("train.py", PROGRAM), tmp_path / "checkpoints")
    assert job.wait(120) == 0, job.describe()
