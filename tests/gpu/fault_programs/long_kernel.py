"""Save three steps in memory, and then wait for a kernel that outlasts the test."""

import standin
import torch

import runtime

weights = torch.zeros(1 << 20, device="cuda")
checkpoints = runtime.CheckpointManager("checkpoints")
for step in (1, 2, 3):
    weights.fill_(step)
    checkpoints.save(weights, step, durable=False)
standin.busy(600)
print("the kernel is queued", flush=True)
weights.fill_(-1).cpu()
