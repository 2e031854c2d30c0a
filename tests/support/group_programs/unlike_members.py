"""Send weights and a broadcast from the role "trainer" to roles whose NCCL is set up differently.

RECEIVERS lists those roles. Each asserts that its values are exact, and prints which backends have
brought them. Values are made and compared on the CPU, since the emulated driver computes nothing.
"""

import os

import torch

import runtime
from tests.support.mock_cuda.own_host import adopt_host_of_nccl

adopt_host_of_nccl()
ROLE = runtime.current_worker().actor_info.role
RECEIVERS = os.environ["RECEIVERS"].split()


def make_weights(version):
    generator = torch.Generator().manual_seed(version)
    sizes = {"short": 70, "long": 2_200_000, "middle": 50_000}
    return {name: torch.randn(size, generator=generator) for name, size in sizes.items()}


def assert_version(tensors, version):
    expected = make_weights(version)
    for name, tensor in tensors.items():
        assert torch.equal(tensor.cpu(), expected[name]), (name, version)


def publish_and_broadcast(group):
    weights = {name: values.cuda() for name, values in make_weights(0).items()}
    sender = runtime.WeightSender("policy", weights)
    for version in (1, 2):
        for name, values in make_weights(version).items():
            weights[name].copy_(values)
        assert not sender.publish(version, wait=RECEIVERS).failed
    for tensor in weights.values():
        group.broadcast(tensor, "trainer-0")


def receive(group):
    # The loader must never see wrong values, not even in an attempt that is repeated.
    def load(batch):
        assert_version(dict(batch), version)

    receiver = runtime.WeightReceiver("policy", load=load, share=False)
    for version in (1, 2):
        assert receiver.update(min_version=version) == version

    tensors = {name: values.cuda() for name, values in make_weights(0).items()}
    for tensor in tensors.values():
        group.broadcast(tensor, "trainer-0")
    assert_version(tensors, 2)

    (side_group,) = group._side_groups.values()
    weights_backend = receiver._state.backend_name or "shared memory"
    print(f"{ROLE}: weights by {weights_backend}, tensors by {side_group.backend_name}")


torch.cuda.init()
with runtime.TensorGroup("logits", ["trainer", *RECEIVERS]) as group:
    if ROLE == "trainer":
        publish_and_broadcast(group)
    else:
        receive(group)
    runtime.kv.put(f"done/{ROLE}", True)
    for role in RECEIVERS:
        next(runtime.kv.watch(f"done/{role}"))
