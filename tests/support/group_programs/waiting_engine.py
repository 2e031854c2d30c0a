"""Update engines while the `load` of another one waits, so that a send of NCCL waits for it.

The role "slow" has that engine, and the role "engine" the others. With KILL=1, the first of those
dies in mid-transfer meanwhile, and its next process must get the version too.
"""

import os
import signal

import torch

import runtime
from runtime.weights.planning import plan
from tests.support.mock_cuda.own_host import adopt_host_of_nccl

adopt_host_of_nccl()
ME = runtime.current_worker().actor_info
ENGINE_COUNT = int(os.environ["ENGINE_COUNT"])
# Each tensor is a batch, and is too large for NCCL's buffers. A receiver posts only two ahead.
plan.BATCH_BYTES = 8 << 20
NAMES = [f"w{number}" for number in range(5)]


def make_tensor(version):
    return torch.full((plan.BATCH_BYTES,), version + 1, dtype=torch.uint8)


def wait_for(key):
    next(runtime.kv.watch(key))


def publish():
    weights = {name: make_tensor(0).cuda() for name in NAMES}
    sender = runtime.WeightSender("policy", weights)
    assert not sender.publish(0, wait=["slow", "engine"]).failed
    for tensor in weights.values():
        tensor.copy_(make_tensor(1))
    sender.publish(1)
    wait_for("updated/slow-0")


def receive():
    def load(batch):
        for _, tensor in batch:
            assert torch.equal(tensor.cpu(), make_tensor(version))
        if version == 1 and ME.role == "slow":
            runtime.kv.put("waiting", True)
            for rank in range(ENGINE_COUNT):
                wait_for(f"updated/engine-{rank}")
        elif version == 1 and os.environ.get("KILL") and ME.rank == 0 and not has_died:
            runtime.kv.put("died", True)
            os.kill(os.getpid(), signal.SIGKILL)

    has_died = bool(runtime.kv.get("died"))
    receiver = runtime.WeightReceiver("policy", load=load, share=False)
    for version in [1] if has_died else [0, 1]:
        if version == 1 and ME.role == "engine":
            wait_for("waiting")
        assert receiver.update(min_version=version) == version
    runtime.kv.put(f"updated/{ME.name}", True)
    print("updated by", receiver._state.backend_name)
    wait_for("updated/slow-0")


torch.cuda.init()
if ME.role == "trainer":
    publish()
else:
    receive()
