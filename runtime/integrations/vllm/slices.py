"""Turn vLLM's load plan into the slices that one rank fetches straight into its parameters.

vLLM makes the plan by tracing the model's loader. It says which boxes of each published tensor are
copied where. A tensor with which the loader computes is a *fallback*, and is still loaded whole.
"""

from __future__ import annotations

import math
from typing import Any

import torch

from runtime.base.tensors.tensor_names import PLAIN_FLOATS, name_dtype
from runtime.base.tensors.tensor_shards import TensorShard
from runtime.weights.shards import locate_tensors

_MAX_FALLBACK_BYTES = 64 * 2**20
"""The fallbacks have buffers of their own, which stay allocated between updates."""


class RankSlices:
    """Where one rank receives. The constructor raises if the plan cannot be followed."""

    def __init__(self, model: torch.nn.Module, plan: Any, device: torch.device) -> None:
        fallbacks = [entry for entry in plan.entries.values() if _needs_loader(entry)]
        fallback_bytes = sum(math.prod(entry.shape) * entry.dtype.itemsize for entry in fallbacks)
        if fallback_bytes > _MAX_FALLBACK_BYTES:
            raise RuntimeError(f"its loader needs too much whole, such as {fallbacks[0].name!r}")
        self.fallbacks = {
            entry.name: torch.empty(entry.shape, dtype=entry.dtype, device=device)
            for entry in fallbacks
        }
        shards = {
            name: [_make_shard(box, view, entry.shape) for box, view in plan.get_dest(name)]
            for name, entry in plan.entries.items()
            if entry.writes and name not in self.fallbacks
        }
        self.tensors = locate_tensors({**shards, **self.fallbacks}, writable=True)
        # These are the names in vLLM's model, and not the published ones.
        self.written_names = {
            f"{write.module}.{write.tensor}".removeprefix(".")
            for name in shards
            for write in plan.entries[name].writes
        }
        self._model = model
        self._planned_addresses = self._read_addresses()

    def has_moved(self) -> bool:
        """Return whether a parameter has other memory by now, so that writes would miss it."""
        # Comparing addresses is reliable: the slices keep the old memory allocated, so no new
        # parameter can get the same address.
        return self._read_addresses() != self._planned_addresses

    def _read_addresses(self) -> dict[str, int]:
        named = [*self._model.named_parameters(), *self._model.named_buffers()]
        return {name: tensor.data_ptr() for name, tensor in named if name in self.written_names}


def _needs_loader(entry: Any) -> bool:
    """Return whether the loader computes with a tensor, or casts it as no receiver would."""
    return entry.writes is None or any(
        not {name_dtype(entry.dtype), name_dtype(write.dtype)} <= PLAIN_FLOATS
        for write in entry.writes
        if write.dtype is not None
    )


def _make_shard(
    box: tuple[tuple[int, int], ...], view: torch.Tensor, shape: tuple[int, ...]
) -> TensorShard:
    # Use `view`, since `reshape` might return a copy, in which the writes would be lost.
    local = view.view([stop - start for start, stop in box])
    return TensorShard(local, [start for start, _ in box], shape)
