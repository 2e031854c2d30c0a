"""Keep a state that follows a failed collective from becoming a checkpoint.

With `TORCH_NCCL_ASYNC_ERROR_HANDLING=1`, torch aborts a collective that has timed out before it
ends the process. In between, the GPU runs all that was queued behind it, on a result that never
arrived. That includes the copy of a save. torch records the error before it aborts.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Any

from runtime.base import gpu
from runtime.base.private_names import Feature
from runtime.base.torch_versions import NCCL_ERROR_VARIABLE
from runtime.calls.identity import get_torch_distributed
from runtime.errors import CheckpointError

_CHECKING = Feature(
    "checking for failed collectives",
    "torch",
    f"a step whose collective was aborted may be saved, unless you set {NCCL_ERROR_VARIABLE}=3",
)
_MODES_THAT_ABORT = ("1", "2")


def refuse_after_failed_collective() -> None:
    """Raise `CheckpointError` if a process group has failed. Call this after the copy."""
    distributed = get_torch_distributed()
    if distributed is None or not gpu.is_cuda_started():
        return
    c10d = distributed.distributed_c10d
    if not _CHECKING.finds(c10d, "_world.pg_map", "ProcessGroup._get_backend"):
        return
    for group in list(c10d._world.pg_map):
        if _has_failed(group):
            raise CheckpointError(
                f"the state is not saved, since a collective of process group {group.group_name} "
                "has timed out or failed, and may have left wrong values. Resume from the last "
                "checkpoint. If the state does not depend on that group, destroy it before you save"
            )


def _has_failed(group: Any) -> bool:
    # torch raises for a group without a backend for GPUs, and for a backend that keeps no errors.
    with suppress(RuntimeError):
        backend = group._get_backend(sys.modules["torch"].device("cuda"))
        if hasattr(backend, "get_error"):
            return bool(backend.get_error().name != "SUCCESS")
        if backend.name() == "nccl" and os.environ.get(NCCL_ERROR_VARIABLE) in _MODES_THAT_ABORT:
            _CHECKING.say_off("has no ProcessGroupNCCL.get_error")
    return False
