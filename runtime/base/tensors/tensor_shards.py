"""Check the shards that a user describes, for checkpoints and for weight sync."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from runtime.base.pickles import pickle_by_public_name
from runtime.base.tensors.geometry import Box, find_flaws
from runtime.base.tensors.local_shards import TENSOR_SHARD_MESH, LocalShard, is_sharded, is_tensor
from runtime.errors import MisuseError

if TYPE_CHECKING:
    import torch


@pickle_by_public_name
@dataclass(frozen=True, eq=False)
class TensorShard:
    """A part of a tensor that you have sharded yourself, for weight sync and for checkpoints.

    `local` is the slice that begins at `offset` in a full tensor of size `shape`, and may be a
    view. If a rank holds several slices of one tensor, use a list of shards. Together, the ranks'
    shards must cover the tensor. Ranks with the same shards are replicas.
    """

    local: torch.Tensor
    offset: Sequence[int]
    shape: Sequence[int]


def list_tensor_shards(value: Any) -> Sequence[TensorShard]:
    """Return the shards of a `TensorShard` or of a list of them, and none for any other value."""
    items = value if isinstance(value, list | tuple) else [value]
    return items if all(isinstance(item, TensorShard) for item in items) else ()


def locate_tensor_shards(
    value: Any, label: str, find_memory: Callable[[Any], LocalShard]
) -> list[LocalShard]:
    """Check one rank's shards of the tensor `label`, and return them. Raises `MisuseError`.

    `find_memory` finds the memory of a plain tensor, and refuses what the caller cannot use.
    """
    shards = [_locate_shard(shard, label, find_memory) for shard in list_tensor_shards(value)]
    if len({(*shard.shape, shard.local.dtype) for shard in shards}) > 1:
        raise MisuseError(f"the TensorShards of {label} must have the same shape= and dtype")

    boxes = [box for shard in shards for box, _ in shard.list_views()]
    if len(boxes) > 1:
        for flaw in find_flaws(Box.whole(shards[0].shape), boxes):
            if flaw.times > 1:
                raise MisuseError(
                    f"several TensorShards of {label} have its element {list(flaw.element)}: "
                    "check their offsets"
                )
    return shards


def _locate_shard(
    shard: TensorShard, label: str, find_memory: Callable[[Any], LocalShard]
) -> LocalShard:
    if not is_tensor(shard.local) or is_sharded(shard.local):
        raise MisuseError(
            f"the TensorShard of {label} holds a {type(shard.local).__name__}: it needs a plain "
            "tensor. A DTensor needs no TensorShard"
        )
    local = find_memory(shard.local).local
    try:
        offset = list(map(operator.index, shard.offset))
        shape = list(map(operator.index, shard.shape))
    except TypeError:
        raise MisuseError(
            f"the TensorShard of {label} has offset={shard.offset!r} and shape={shard.shape!r}: "
            "each must have one integer for each dimension, such as (0, 512)"
        ) from None

    box = Box(tuple(offset), tuple(local.shape))
    has_all_dimensions = len(offset) == len(shape) == local.ndim
    if not has_all_dimensions or (box.size and not Box.whole(shape).contains(box)):
        raise MisuseError(
            f"the TensorShard of {label} does not fit: {list(local.shape)} elements at the offset "
            f"{offset} do not lie in {shape}. Its shape= is that of the whole tensor"
        )
    return LocalShard(local, offset, shape, mesh=TENSOR_SHARD_MESH)
