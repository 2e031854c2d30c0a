"""Hand sharded and replicated tensors of two ranks to everything that takes values."""

import dataclasses

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as collectives
from torch.distributed._shard import sharded_tensor
from torch.distributed._shard.sharding_spec import ChunkShardingSpec
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor

import runtime
from runtime.dataflow.packets import pack
from runtime.plan import shipping
from runtime.wire import codec
from tests.support.gpus import should_test_with

rank = runtime.current_worker().actor_info.rank
torch.cuda.set_device(rank)
dist.init_process_group("cpu:gloo,cuda:nccl")
mesh = init_device_mesh("cuda", (2,))
whole = torch.arange(8.0).reshape(4, 2)
sharded = distribute_tensor(whole.cuda(), mesh, [Shard(0)])


@dataclasses.dataclass
class Holder:
    tensor: torch.Tensor


@runtime.rpc
def give_shard():
    return sharded


@runtime.rpc
async def yield_shard():
    yield sharded


def refused(match="full_tensor"):
    return pytest.raises(runtime.MisuseError, match=match)


def check_holders():
    model = fully_shard(torch.nn.Linear(4, 4, device="cuda"), mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(4, device="cuda")).sum().backward()
    optimizer.step()
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(sharded)
    partial = DTensor.from_local(whole.cuda(), mesh, [Partial()])
    holders = [module, module.weight, Holder(sharded), model, optimizer]
    if should_test_with("tensordict"):
        from tensordict import TensorDict

        holders.append(TensorDict({"x": sharded}, device=sharded.device))
    for value in [partial, *holders, model.state_dict(), optimizer.state_dict()]:
        with refused():
            codec.encode(value)
    spec = ChunkShardingSpec(dim=0, placements=["rank:0/cpu", "rank:1/cpu"])
    with refused("gather"):
        codec.encode(sharded_tensor.ones(spec, 4, 2))


def check_ways():
    group = runtime.RoleGroup("sharded")
    with refused(r"argument 0\['weight'\] .* cannot be sent.*full_tensor.*full_state_dict"):
        group.broadcast({"weight": sharded})
    with refused():
        group[1 - rank].call("give_shard").result()
    with refused():
        list(group[1 - rank].stream("yield_shard"))
    with refused():
        runtime.DataQueue("shards").put(sharded)
    with refused():
        runtime.kv.put("weight", sharded)
    with refused():
        pack({"record": sharded})
    with pytest.raises(ValueError, match="full_tensor"):
        shipping.pickle_for_workers({"config": sharded})


def assert_whole(value, kind=torch.Tensor):
    encoded = codec.encode(value)
    assert b"torch.distributed" not in encoded.body
    arrived = codec.decode(*encoded)
    assert type(arrived) is kind
    assert arrived.requires_grad == value.requires_grad
    assert torch.equal(arrived, whole)


def check_whole_tensors():
    replicated = sharded.redistribute(placements=[Replicate()])
    assert_whole(replicated)
    assert_whole(torch.nn.Parameter(replicated), torch.nn.Parameter)
    assert_whole(sharded.redistribute(placements=[Replicate()], async_op=True))
    assert_whole(collectives.all_reduce(whole / 2, "sum", dist.group.WORLD))
    assert b"torch.distributed" not in shipping.pickle_for_workers(replicated)

    # On a mesh of one rank, a shard is the whole.
    alone = distribute_tensor(whole.cuda(), DeviceMesh("cuda", [0]), [Shard(0)])
    if rank == 0:
        assert_whole(alone)
    else:
        with refused("not in its mesh"):
            codec.encode(alone)


check_holders()
check_ways()
check_whole_tensors()
runtime.barrier("done")
dist.destroy_process_group()
print("passed")
