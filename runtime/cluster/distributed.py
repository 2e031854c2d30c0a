"""Form a worker group's process group, and wrap models for it, from inside one of its workers."""

from __future__ import annotations

from typing import Any

from runtime.base import ranks
from runtime.calls import context
from runtime.cluster import compression
from runtime.cluster.messages import GroupSettings, GroupSetup
from runtime.errors import MisuseError
from runtime.worker import process_group
from runtime.worker.gpu_probe import sees_gpus
from runtime.worker.rank_setup import describe_rank

_POWERSGD_RANK = 4
"""The rank of the matrices with which PowerSGD approximates a gradient."""

_group_setup = GroupSetup(GroupSettings(), workers=[], shares_gpus=False)
"""The setup of this worker's group. The default serves a script that torchrun has started."""


def init_process_group() -> None:
    """Create the worker group's process group, unless it exists.

    Call `init_process_group` in a worker's constructor that needs the process group.
    """
    import torch.distributed as dist

    if dist.is_initialized():
        return
    on_gpu = _uses_nccl()
    if on_gpu and _group_setup.shares_gpus:
        raise MisuseError(
            "workers of this group share a GPU, and NCCL needs a different GPU for each rank. "
            "Give the cluster communication_backend='nccl', which gives each worker its own GPU, "
            "or 'gloo'"
        )
    process_group.create(_describe_own_rank(), on_gpu=on_gpu)


def ddp(model: Any, **options: Any) -> Any:
    """Wrap `model` in `DistributedDataParallel`.

    `ddp` creates the process group if needed, and adds the worker group's gradient compression.
    PowerSGD compression uses rank-4 matrices, and leaves the first 1,000 steps uncompressed.
    """
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel

    init_process_group()
    compression.note_use()
    wrapped = DistributedDataParallel(model, **options)
    group = options.get("process_group")
    method = _group_setup.settings.compression
    if method == "powersgd":
        state = powerSGD_hook.PowerSGDState(group, _POWERSGD_RANK)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif method:
        compress = getattr(default_hooks, f"{method}_compress_hook")
        # Hide the hook in a lambda. Without NCCL, torch refuses its bf16 hook by the function's
        # name, although gloo can run it.
        wrapped.register_comm_hook(group, lambda state, bucket: compress(state, bucket))
    return wrapped


def set_group_setup(setup: GroupSetup) -> None:
    """Make the functions of this module follow the settings of a worker group."""
    global _group_setup
    _group_setup = setup


def ensure_connected() -> None:
    """Form the process group, or connect the one that the user's constructor has made."""
    import torch.distributed as dist

    if not dist.is_initialized():
        init_process_group()
        return
    # Connect only a process group of all workers. A group of another size has other members, or
    # belongs to an inference engine.
    has_all_workers = dist.get_world_size() == len(_group_setup.workers)
    if has_all_workers and "nccl" in dist.get_backend_config() and _uses_nccl():
        process_group.connect(_describe_own_rank())


def may_use_gpus() -> bool:
    """Return False if the job or its host is known to compute on the CPU. This imports no torch."""
    spec = context.get_identity()
    if spec is None:
        return True
    device_type = spec.job.device_type
    return sees_gpus() if device_type is None else device_type == "GPU"


def _uses_nccl() -> bool:
    import torch

    return _group_setup.settings.backend != "gloo" and may_use_gpus() and torch.cuda.is_available()


def _describe_own_rank() -> str:
    spec = context.get_identity()
    if spec is None:  # The script was started by torchrun.
        return f"rank {ranks.get_rank()}"
    return describe_rank(spec.info)
