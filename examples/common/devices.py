"""Choose what each worker computes on: a GPU where there is one, else the CPU."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from runtime import current_worker


def choose_own_device() -> torch.device:
    """Return the device of a trainer, or of a group's worker. The runtime has selected its GPU."""
    if current_worker().job_info.accelerator_type == "CPU":
        return torch.device("cpu")
    return torch.device("cuda", torch.cuda.current_device())


def choose_helper_device() -> torch.device:
    """Return the device of an evaluator or an engine.

    The trainers take a host's first GPUs, so helpers take the last. If there are too few they share
    with a trainer, which is allowed, because helpers are in no NCCL group.
    """
    worker = current_worker()
    if worker.job_info.accelerator_type == "CPU":
        return torch.device("cpu")
    count = torch.cuda.device_count()
    return torch.device("cuda", count - 1 - worker.actor_info.local_rank % count)


def get_device(model: nn.Module) -> torch.device:
    return next(model.parameters()).device


def print_device(model: nn.Module) -> None:
    print(f"the model is on {get_device(model)}", flush=True)


def copy_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return a copy of the weights in host memory, which any machine can load."""
    return {name: tensor.to("cpu", copy=True) for name, tensor in model.state_dict().items()}
