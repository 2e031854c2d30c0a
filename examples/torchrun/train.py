"""Use the runtime in an ordinary DDP script under torchrun. It takes the three numbered lines.

    torchrun --nproc-per-node 2 examples/torchrun/train.py

Each rank trains on its own part of a random linear problem. At the end the ranks call each other
for their losses, and rank 0 prints them.
"""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import runtime  # 1
from runtime import RoleGroup, rpc

STEPS = 60
latest_loss = float("nan")


@rpc
def last_loss() -> float:
    """Return this rank's latest loss. Any rank may call this at any time."""
    return latest_loss


def main() -> None:
    """Train, then collect the loss of every rank."""
    device = join_process_group()
    worker = runtime.init()  # 2
    train(worker, device)
    losses = RoleGroup("default").call(last_loss).result(timeout=30)
    runtime.barrier("all have asked", timeout=30)
    if dist.get_rank() == 0:
        print("loss by rank: " + ", ".join(f"{loss:.4f}" for loss in losses), flush=True)
    runtime.shutdown()  # 3
    dist.destroy_process_group()


def join_process_group() -> torch.device:
    """Form the process group and return this rank's device: a GPU if each rank can have its own."""
    gpus = torch.cuda.device_count()
    ranks = int(os.environ["LOCAL_WORLD_SIZE"])
    local_rank = int(os.environ["LOCAL_RANK"])
    if gpus >= ranks:
        torch.cuda.set_device(local_rank)
        dist.init_process_group("cpu:gloo,cuda:nccl")
        return torch.device("cuda", local_rank)
    if gpus > 0 and local_rank == 0:
        print(
            f"NCCL needs a GPU for each of {ranks} ranks, and this host has {gpus}: using the CPU"
        )
    dist.init_process_group("gloo")
    return torch.device("cpu")


def train(worker: runtime.Worker, device: torch.device) -> None:
    """Run an ordinary DDP training loop that also reports each step to the runtime."""
    global latest_loss
    torch.manual_seed(0)
    true_weights = torch.randn(16, 1).to(device)
    model = DistributedDataParallel(torch.nn.Linear(16, 1).to(device))
    print(f"the model is on {model.device}", flush=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(1 + dist.get_rank())
    for step in range(STEPS):
        inputs = torch.randn(64, 16, device=device)
        loss = (model(inputs) - inputs @ true_weights).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        latest_loss = loss.item()
        worker.report(step=step, loss=latest_loss)


if __name__ == "__main__":
    main()
