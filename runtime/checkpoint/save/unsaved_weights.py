"""Refuse a state whose weights are only parts or placeholders of those that are trained."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from runtime.base.tensors.local_shards import is_torch_instance
from runtime.checkpoint.format.index import Path, format_path
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from runtime.checkpoint.snapshot import Snapshot


def refuse_lone_shard(sharded: Path) -> None:
    """Raise `MisuseError`, since a rank that saves alone has only a part of this tensor."""
    raise MisuseError(
        f"{format_path(sharded)} is sharded, and this rank has only a part of it, so the whole "
        "could never be restored. Call save() on all ranks of the job, on one path and without "
        "alone=True"
    )


def refuse_placeholders(snapshot: Snapshot) -> None:
    """Raise `MisuseError` for a trained parameter that ZeRO-3 has emptied, unless a resume works.

    A frozen one passes. The script may load it at each start, as the base model of an adapter.
    """
    empty = {path: tensor for path, tensor in snapshot.tensors if tensor.shape == (0,)}
    if not empty:
        return
    parameters = _find_parameters(snapshot)
    for path, entry in empty.items():
        tensor = parameters.get(path, entry)
        is_trained_placeholder = hasattr(tensor, "ds_shape") and tensor.requires_grad
        if is_trained_placeholder and not _has_partition(snapshot, tensor):
            raise MisuseError(
                f"{format_path(path)} is only a placeholder, since ZeRO-3 has partitioned it: save "
                "runtime.integrations.deepspeed.DeepSpeedState(engine) in place of the model and "
                "the optimizer"
            )


def _has_partition(snapshot: Snapshot, parameter: Any) -> bool:
    """Return whether the state has ZeRO-3's master weights, or the parameter's own partition."""
    partition = getattr(parameter, "ds_tensor", None)
    return any(
        "fp32_flat_groups" in path or tensor is partition for path, tensor in snapshot.tensors
    )


def _find_parameters(snapshot: Snapshot) -> dict[Path, Any]:
    """Return the parameters of the state's modules by their paths."""
    return {
        (*path, name): parameter
        for path, owner in snapshot.objects
        if is_torch_instance(owner, "Module")
        for name, parameter in owner.named_parameters(remove_duplicate=False)
    }
