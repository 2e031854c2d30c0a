"""Move GPU tensors in calls, checkpoints, tensor groups and from a peer replica, while streams lag.

Each source is overwritten as soon as its call has returned. The role has three ranks.
"""

import asyncio

import common
import psutil
import torch

import runtime

common.fetch_as_from_another_host()
weights = common.make_gpu_weights(99)


@runtime.rpc
def compare(tensors, version):
    common.assert_version(tensors, version)


def set_weights(version):
    for name, values in common.make_weights(version).items():
        weights[name].copy_(values.pin_memory(), non_blocking=True)


def offload_weights():
    """Return pinned tensors whose values arrive only after some time."""
    for _ in range(20):  # Each copy lags.
        set_weights(98)
    return {name: tensor.to("cpu", non_blocking=True) for name, tensor in weights.items()}


async def call(version):
    set_weights(version)
    answer = runtime.RoleGroup(common.ME.role)[1].call("compare", weights, version)
    set_weights(99)
    await answer


def save_and_restore(checkpoints, version):
    set_weights(version)
    checkpoints.save({"weights": weights}, version)
    set_weights(99)
    checkpoints.wait_sync()
    checkpoints.restore({"weights": weights}, version)
    common.assert_version(weights, version)

    offloaded = offload_weights()
    checkpoints.restore({"weights": offloaded}, version)
    torch.cuda.synchronize()
    common.assert_version(offloaded, version)


def pass_on_in_tensor_group(group, version):
    if common.ME.rank == 0:
        set_weights(version)
        for tensor in weights.values():
            group.send(tensor, to="worker-1")
        for tensor in offload_weights().values():
            group.send(tensor, to="worker-1")
    elif common.ME.rank == 1:
        for expected_version in (version, 98):
            for tensor in weights.values():
                group.recv(tensor, src="worker-0")
            common.assert_version(weights, expected_version)


def fetch_from_peer_replica(receiver, version):
    """Have rank 1 fetch from rank 0, and then rank 2 from rank 1, since rank 0 has no copy left."""
    if common.ME.rank == 0:
        set_weights(version)
        sender.publish(version)
    runtime.barrier("published")
    if common.ME.rank == 1:
        common.assert_version(weights, asyncio.run(receiver.update_async(min_version=version)))
    runtime.barrier("fetched")
    if common.ME.rank == 0:
        sender.release()
    runtime.barrier("released")
    if common.ME.rank == 2:
        common.assert_version(weights, receiver.update(min_version=version, timeout=60))
    runtime.barrier("passed on")


checkpoints = runtime.CheckpointManager("saves")
with runtime.TensorGroup("ring", [common.ME.role]) as group:
    for version in range(3):
        if common.ME.rank == 0:
            asyncio.run(call(version))
        save_and_restore(checkpoints, version)
        pass_on_in_tensor_group(group, version)

# The job's end writes the last of these. The second copy is outgrown, and so is pinned anew.
held = runtime.CheckpointManager("held")
for version, padding in enumerate([1, 1, 1, 1 << 20]):
    set_weights(version)
    stamp = torch.full((padding,), version).cuda()
    held.save({"weights": weights, "stamp": stamp}, version, durable=False)
    stamp.copy_(torch.full((padding,), 99))

receiver = None
if common.ME.rank == 0:
    sender = runtime.WeightSender("policy", weights, ranks=[0])
else:
    receiver = runtime.WeightReceiver(
        "policy", weights, replica=[common.ME.rank], pause_mode="keep"
    )
reserved = []
for version in range(6):
    fetch_from_peer_replica(receiver, version)
    if version == 3 and common.ME.rank == 0:
        (helper,) = psutil.Process().children()
        helper.kill()
    reserved.append(torch.cuda.memory_reserved())
assert reserved[3] == reserved[2], reserved
assert receiver is None or receiver._state.backend_name == "NCCL"
# The sender and the peer replica have left NCCL to their helpers.
assert len(psutil.Process().children()) == (1 if common.ME.rank < 2 else 0)
print("passed")
