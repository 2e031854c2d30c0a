"""List a module's weights under the names that they have without DDP and other wrappers."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

from runtime.base.local_shards import is_torch_instance

_WRAPPED_ATTRIBUTES = {
    "DistributedDataParallel": "module",
    "DataParallel": "module",
    "OptimizedModule": "_orig_mod",
    "ActivationWrapper": "_checkpoint_wrapped_module",
}
"""For each of torch's wrappers, the attribute that holds the wrapped module."""


class ModuleWeights(NamedTuple):
    """The entries of a module's state dict, and which of them are buffers."""

    tensors: dict[str, Any]
    buffer_names: set[str]


def list_weights(module: torch.nn.Module, *, writable: bool) -> ModuleWeights:
    """Return the state dict of a module, without the names of wrappers."""
    buffer_ids = {id(buffer) for buffer in module.buffers()}
    weights = ModuleWeights({}, set())
    for key, value in module.state_dict(keep_vars=True).items():
        name = _remove_wrappers(module, key)
        weights.tensors[name] = value
        if id(value) in buffer_ids:
            weights.buffer_names.add(name)
    return weights


def _remove_wrappers(root: torch.nn.Module, key: str) -> str:
    kept = []
    module: Any = root
    for part in key.split("."):
        attributes = [
            a for kind, a in _WRAPPED_ATTRIBUTES.items() if is_torch_instance(module, kind)
        ]
        if part not in attributes:
            kept.append(part)
        module = getattr(module, part, None)
    return ".".join(kept)
