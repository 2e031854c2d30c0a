"""Have two ranks publish rows, and receive rows and columns while their streams lag behind.

Then each rank moves a layer off its GPU and back.
"""

from pathlib import Path

import common
import torch

import runtime

RANK = common.ME.rank
# Small tensors are joined in one buffer, which the next size uses again.
WIDTHS = [8, 8, 8, 8, 16, 16, 16, 16, 1024, 1024, 1024, 1024]


def make_shards(version, cuts_columns, device="cpu"):
    generator = torch.Generator().manual_seed(version)
    shards = {}
    for number, width in enumerate(WIDTHS):
        whole = torch.randn(width, width, generator=generator)
        # Cut no columns of a large tensor. A kernel gathers those, and the emulation runs none.
        dim = number % 2 if cuts_columns and width < 1024 else 0
        offset = [0, 0]
        offset[dim] = RANK * width // 2
        local = whole.chunk(2, dim)[RANK].contiguous().to(device)
        shards[f"w{number}"] = runtime.TensorShard(local, offset, whole.shape)
    return shards


model = make_shards(99, cuts_columns=True, device="cuda")
sender = runtime.WeightSender("policy", {})
receiver = runtime.WeightReceiver("policy", model)
for version in range(3):
    sender.publish(version, tensors=make_shards(version, cuts_columns=False))
    common.queue_kernel(0.2)
    receiver.update(min_version=version)
    # A copy that was still queued would now read zeros.
    sender.release()
    for name, expected in make_shards(version, cuts_columns=True).items():
        assert model[name].local.cpu().equal(expected.local), (name, version)
    runtime.barrier("released")
assert "memfd:runtime-weights" not in Path("/proc/self/maps").read_text()

layer = torch.nn.Linear(1024, 1024)
values = layer.weight.detach().clone()
offloader = runtime.Offloader(layer.cuda())
common.queue_kernel(0.2)
offloader.offload()
assert layer.weight.is_pinned()
assert layer.weight.equal(values)
offloader.onload()
assert layer.weight.is_cuda
assert layer.weight.cpu().equal(values)
print("passed")
