"""Train a model that FSDP2 shards over the ranks.

The script resumes on any number of ranks, and saves when it is asked to stop.
"""

import argparse
import hashlib
import os
from contextlib import suppress

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import runtime

BATCH = 840
"""The rows of one step, for all ranks together. Every number from 1 to 8 divides it."""


def main() -> None:
    """Resume from the newest checkpoint if there is one, train, and save."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--out", default="out/fsdp", help="a folder, or s3://bucket/prefix")
    options = parser.parse_args()
    device = join_process_group()
    runtime.init()  # needed under torchrun only
    rank = dist.get_rank()
    world_size = dist.get_world_size()
    worker = runtime.current_worker()

    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(8, 250), nn.GELU(), nn.Linear(250, 250), nn.GELU(), nn.Linear(250, 1)
    )
    mesh = init_device_mesh(device.type, (world_size,))
    for part in (model[0], model[2], model):
        fully_shard(part, mesh=mesh)
    print(f"the model is on {model[0].weight.device}", flush=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    checkpoints = runtime.CheckpointManager(options.out, keep_last_n=2)
    state = {"model": model, "optimizer": optimizer, "step": 0}
    with suppress(FileNotFoundError):
        checkpoints.restore(state)
        print_on_rank_0(
            f"resumed step {state['step']} on {world_size} ranks: {hash_state(optimizer)}"
        )

    for step in range(state["step"] + 1, options.steps + 1):
        batch = torch.randn(BATCH, 8, generator=torch.Generator().manual_seed(step))
        inputs = batch[rank::world_size].to(device)
        targets = inputs.sin().sum(1, keepdim=True)
        loss = (model(inputs) - targets).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        state["step"] = step
        stop = worker.agree_to_stop()
        if step % 25 == 0 or step == options.steps or stop:
            checkpoints.save(state, step, metadata={"loss": loss})
            print_on_rank_0(f"step {step}: loss {loss:.3f}")
        if stop:
            break
    checkpoints.wait_sync()
    print_on_rank_0(f"saved step {state['step']} on {world_size} ranks: {hash_state(optimizer)}")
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


def hash_state(optimizer: torch.optim.Optimizer) -> str:
    """Return a hash of all weights and optimizer moments, however they are sharded."""
    digest = hashlib.sha256()
    for parameter in optimizer.param_groups[0]["params"]:
        moments = optimizer.state[parameter]
        for tensor in (parameter, moments["exp_avg"], moments["exp_avg_sq"]):
            digest.update(tensor.detach().full_tensor().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def print_on_rank_0(text: str) -> None:
    if dist.get_rank() == 0:
        print(text, flush=True)


if __name__ == "__main__":
    main()
