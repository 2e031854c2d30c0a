"""Estimate the size of a state before the training has begun."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runtime.base.logs import advisory
from runtime.base.tensors.local_shards import (
    identify_memory,
    is_sharded,
    is_tensor,
    is_torch_instance,
)


@advisory
def estimate_bytes(state: Any, dtype: Any = None) -> int:
    """Return the least that a copy of this rank's part of `state` takes, after a cast to `dtype`.

    No `state_dict()` is called, since that may be collective, or have effects. So only tensors,
    arrays, parameters and Adam's two moments count, the last even before they exist.

    As an advisory, this returns None for a value that it cannot measure. Such a part counts as 0.
    """
    if is_torch_instance(state, "Module"):
        state = list(state.parameters())
    elif is_torch_instance(state, "Adam") or is_torch_instance(state, "AdamW"):
        parameters = [each for group in state.param_groups for each in group["params"]]
        return 2 * (estimate_bytes([each for each in parameters if each.requires_grad]) or 0)
    if isinstance(state, Mapping | list | tuple):
        values = state.values() if isinstance(state, Mapping) else state
        # Skip plain values. A buffer of tokens has millions of numbers, and a recursive call for
        # each would take seconds.
        values = [each for each in values if type(each) not in (bool, int, float, str)]
        # Tied weights share their memory, and are copied once.
        untied = {identify_memory(each) if is_tensor(each) else id(each): each for each in values}
        return sum(estimate_bytes(each, dtype) or 0 for each in untied.values())
    size: int = getattr(state.to_local() if is_sharded(state) else state, "nbytes", 0)
    return size if dtype is None else min(size, size // state.itemsize * dtype.itemsize)
