"""Notice at a save that the weights which are being trained are not in the state."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from runtime.base.logs import advisory, warn_once
from runtime.base.tensors.local_shards import find_storage, is_tensor, is_torch_instance
from runtime.checkpoint.format.index import Path, format_path
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from runtime.checkpoint.snapshot import Snapshot

log = logging.getLogger(__name__)

_DEEPSPEED_ENTRY = "runtime.integrations.deepspeed.DeepSpeedState(engine)"


def refuse_lone_shard(sharded: Path) -> None:
    """Raise `MisuseError`, since a rank that saves alone has only a part of this tensor."""
    raise MisuseError(
        f"{format_path(sharded)} is sharded, and this rank has only a part of it, so the whole "
        "could never be restored. Call save() on all ranks of the job, on one path and without "
        "alone=True"
    )


def refuse_placeholders(snapshot: Snapshot, *, may_warn: bool = True) -> None:
    """Raise `MisuseError` for a trained parameter that ZeRO-3 has emptied, unless a resume works.

    If `may_warn`, warn of the first other placeholder, since an export would have empty weights.
    """
    empty = {path: tensor for path, tensor in snapshot.tensors if tensor.shape == (0,)}
    if not empty:
        return
    module_tensors = _find_parameters(snapshot) | _find_buffers(snapshot)
    advice = f"save {_DEEPSPEED_ENTRY} in place of the model and the optimizer"
    problems = []
    for path, entry in empty.items():
        name = format_path(path)
        tensor = module_tensors.get(path, entry)
        if hasattr(tensor, "ds_shape"):
            problem = f"{name} is only a placeholder, since ZeRO-3 has partitioned it: {advice}"
            if not tensor.requires_grad:
                # For a frozen parameter, warn instead of raising. The script may load it at each
                # start, as it does the base model of an adapter.
                problem += ", or leave out the frozen parameters"
            elif not _has_partition(snapshot, tensor):
                raise MisuseError(problem)
            problems.append(problem)
    if problems and may_warn:
        warn_once(log, problems[0])


def _has_partition(snapshot: Snapshot, parameter: Any) -> bool:
    """Return whether the state has ZeRO-3's master weights, or the parameter's own partition."""
    partition = getattr(parameter, "ds_tensor", None)
    return any(
        "fp32_flat_groups" in path or tensor is partition for path, tensor in snapshot.tensors
    )


@advisory
def warn_of_unsaved_weights(snapshot: Snapshot) -> None:
    """Warn of the first optimizer that trains a tensor which a restore would not bring back."""
    for path, owner in snapshot.objects:
        # Also look in a module's attribute `optimizer`. A training engine such as DeepSpeed's is a
        # module whose `state_dict()` leaves out its optimizer.
        optimizer = vars(owner).get("optimizer") if is_torch_instance(owner, "Module") else owner
        if hasattr(optimizer, "param_groups") and _trains_unsaved_tensor(optimizer, path, snapshot):
            warn_once(
                log,
                f"the optimizer in {format_path(path)} trains tensors that are not in the state, "
                "such as master weights, so a resume would lose their training: add them. With "
                f"DeepSpeed, save {_DEEPSPEED_ENTRY}, and with Megatron, "
                "runtime.integrations.megatron.MegatronOptimizerState(optimizer)",
            )
            return


def _trains_unsaved_tensor(optimizer: Any, own_path: Path, snapshot: Snapshot) -> bool:
    """Return whether the state has neither the memory of a trained tensor nor a likely copy."""
    parameters = _find_parameters(snapshot)
    saved = [*parameters.values(), *snapshot.list_source_tensors()]
    # Count None as saved. `find_storage` returns it for a tensor subclass whose storage is unknown.
    saved_storages = {None, *map(find_storage, saved)}
    possible_copies = {
        (tensor.shape, tensor.dtype)
        for path, tensor in snapshot.tensors
        if path not in parameters and path[: len(own_path)] != own_path
    }

    trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
    # If the groups are empty, use the keys of the optimizer's state. Between steps, ZeRO-3 keeps
    # its trained tensors only there.
    for tensor in filter(is_tensor, trained or optimizer.state):
        # Skip frozen parameters, which users leave out on purpose. Skip all parameters if the state
        # has none, since users may save an optimizer without its model.
        if is_torch_instance(tensor, "Parameter") and not (tensor.requires_grad and parameters):
            continue
        is_saved = find_storage(tensor) in saved_storages or not tensor.numel()
        if not is_saved and (tensor.shape, tensor.dtype) not in possible_copies:
            return True
    return False


def _find_parameters(snapshot: Snapshot) -> dict[Path, Any]:
    """Return the parameters of the state's modules by their paths."""
    return {
        (*path, name): parameter
        for path, owner in snapshot.objects
        if is_torch_instance(owner, "Module")
        for name, parameter in owner.named_parameters(remove_duplicate=False)
    }


def _find_buffers(snapshot: Snapshot) -> dict[Path, Any]:
    """Return the buffers of the state's modules by their paths."""
    return {
        (*path, name): buffer
        for path, owner in snapshot.objects
        if is_torch_instance(owner, "Module")
        for name, buffer in owner.named_buffers(remove_duplicate=False)
    }
