"""Pickles whole tensors of `torch.distributed` as plain tensors, and refuses shards.

torch pickles a DTensor with the local shard only. The receiver would get a tensor of the full shape
that holds a part of the values, and that refers to a mesh which it does not have.

Classes are recognised by name, because their modules differ between versions of torch.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable
from typing import Any, NoReturn

from runtime.errors import MisuseError

Reducer = Callable[[Any], Any]

_FULL_STATE_DICT = (
    "call `get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))` of "
    "torch.distributed.checkpoint.state_dict on all ranks"
)


class ShardError(MisuseError):
    """A value cannot be sent, because it holds only this rank's part of a tensor."""


@functools.lru_cache(maxsize=1024)
def find_reducer(kind: type) -> Reducer | None:
    """Return the function that pickles or refuses values of `kind`, if there is one."""
    for base in kind.__mro__:
        is_distributed = str(base.__module__).startswith("torch.distributed.")
        if is_distributed and base.__name__ in _REDUCERS:
            return _REDUCERS[base.__name__]
    return None


def _reduce_dtensor(tensor: Any) -> tuple[Any, ...]:
    """Reduce a DTensor to a plain tensor. Raises `ShardError` if this rank lacks a part of it."""
    mesh = tensor.device_mesh
    if mesh.get_coordinate() is None:
        raise ShardError(
            "this rank is not in its mesh and has none of it. Send it from one that is"
        )
    for dimension, placement in enumerate(tensor.placements):
        if not placement.is_replicate() and mesh.size(dimension) > 1:
            raise ShardError(
                f"this rank has only a part of it (placements {tensor.placements}). Call "
                "`tensor.full_tensor()` on all ranks and send its result; for a whole model, "
                f"{_FULL_STATE_DICT}. To send only this rank's part, send `tensor.to_local()`"
            )
    attributes = dict(vars(tensor))
    is_parameter = attributes.pop("_is_param", False)
    local = tensor.detach().to_local()
    return rebuild_plain, (local, tensor.requires_grad, is_parameter, attributes)


def _reduce_collective_result(tensor: Any) -> tuple[Any, ...]:
    """Wait for the collective that fills `tensor`: torch would pickle the unfinished memory."""
    return rebuild_plain, (tensor.wait().detach(), tensor.requires_grad, False, {})


def rebuild_plain(
    tensor: Any, requires_grad: bool, is_parameter: bool, attributes: dict[str, Any]
) -> Any:
    """Make the tensor that arrives in place of a distributed one."""
    if is_parameter:
        tensor = importlib.import_module("torch").nn.Parameter(tensor, requires_grad)
    elif requires_grad:
        tensor.requires_grad_()
    vars(tensor).update(attributes)
    return tensor


def _refuse_sharded_tensor(_tensor: Any) -> NoReturn:
    raise ShardError(
        "this rank has only its own shards. Call `tensor.gather(0, out)` on all ranks and send "
        f"`out`, the full tensor; for a whole model, {_FULL_STATE_DICT}"
    )


def _refuse_fsdp_module(_module: Any) -> NoReturn:
    raise ShardError(
        f"its parameters are sharded by FSDP. Send its weights instead: {_FULL_STATE_DICT}, "
        "or `full_tensor()` of each parameter"
    )


_REDUCERS: dict[str, Reducer] = {
    "DTensor": _reduce_dtensor,
    "AsyncCollectiveTensor": _reduce_collective_result,
    "ShardedTensorBase": _refuse_sharded_tensor,
    "FSDPModule": _refuse_fsdp_module,
    "FullyShardedDataParallel": _refuse_fsdp_module,
}
