"""Let the trainer die while the `load` of an engine on another host is in a CUDA call that waits.

That call waits for NCCL's kernel, which waits for the dead trainer. So the engine goes on only if
the runtime can abort the kernel meanwhile. WAITING_CALL names the call.
"""

import itertools
import os
import subprocess
import time

import psutil
import torch

import runtime
from runtime.weights.planning import plan
from tests.support.mock_cuda.own_host import adopt_host_of_nccl

adopt_host_of_nccl()
ME = runtime.current_worker().actor_info
# Each tensor is a batch, and is too large for NCCL's buffers.
plan.BATCH_BYTES = 32 << 20
TENSOR_COUNT = 8
FATAL_BATCH = 2


def make_weights(value):
    tensor = torch.full((plan.BATCH_BYTES,), value, dtype=torch.uint8)
    return {f"w{number}": tensor.cuda() for number in range(TENSOR_COUNT)}


def publish():
    version = 1 + ME.restart_count
    runtime.kv.put("trainer", os.getpid())
    sender = runtime.WeightSender("policy", make_weights(version))
    sender.publish(version)
    next(runtime.kv.watch("updated"))


def freeze_and_kill(trainer):
    """Freeze the trainer and its NCCL helper, and kill them two seconds later."""
    victims = [*trainer.children(), trainer]
    for victim in victims:
        victim.suspend()
    # Leave the kill to another process, since no thread of this one may be able to run by then.
    pids = " ".join(str(victim.pid) for victim in victims)
    return subprocess.Popen(["sh", "-c", f"sleep 2; kill -9 {pids}"])


def empty_cache():
    torch.empty(1 << 25, device="cuda")
    torch.cuda.empty_cache()


def load_kernel():
    # CUDA loads a kernel at its first use, and waits for the GPU while it does so.
    torch.empty(9, device="cuda").cos()


def receive():
    weights = make_weights(0)
    trainer = psutil.Process(next(runtime.kv.watch("trainer")).value)
    batch_numbers = itertools.count()

    def load(batch):
        if next(batch_numbers) == FATAL_BATCH:
            with freeze_and_kill(trainer):
                began = time.monotonic()
                globals()[os.environ["WAITING_CALL"]]()
                print(f"the call has waited for {time.monotonic() - began:.1f} s", flush=True)
        for name, tensor in batch:
            weights[name].copy_(tensor)

    receiver = runtime.WeightReceiver("policy", load=load, share=False)
    version = receiver.update(min_version=1)
    assert all((tensor.cpu() == version).all() for tensor in weights.values())
    print(f"updated to version {version} by {receiver._state.backend_name}")
    runtime.kv.put("updated", True)


if ME.role == "trainer":
    publish()
else:
    receive()
