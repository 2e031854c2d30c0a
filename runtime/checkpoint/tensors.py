"""Find what a checkpoint stores of a tensor: this rank's shard, or the parts of a subclass."""

from __future__ import annotations

from typing import Any

from runtime.base.tensors.local_shards import (
    LocalShard,
    find_local_shard,
    is_sharded,
    is_wrapper,
    unwrap_subclasses,
)
from runtime.checkpoint.format.index import Path, format_path


def shard_of(tensor: Any, path: Path, *, warns: bool = True) -> LocalShard:
    """Return what this rank holds of a tensor. Raises `MisuseError` unless that is dense bytes."""
    return find_local_shard(tensor, format_path(path), "save", warns=warns)


def list_parts(tensor: Any) -> tuple[dict[str, Any], str] | None:
    """Return the inner tensors of a subclass such as a quantized weight, and its settings as text.

    Returns None for any tensor that `shard_of` is to take.
    """
    if not is_wrapper(tensor) or is_sharded(tensor):
        return None
    tensor = unwrap_subclasses(tensor)
    if not is_wrapper(tensor):
        return None
    names, context = tensor.detach().__tensor_flatten__()
    return {name: getattr(tensor, name) for name in names}, repr(context)
