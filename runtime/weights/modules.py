"""List the weights of a module or a dict by name, so that a write to them reaches the next forward.

A module's weights are its state dict, with the names that it would have without DDP,
`torch.compile` and activation checkpointing.

Each attempt of an update lists them anew. FSDP2 is resharded for that, and an entry that is only a
copy is refused.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch.nn.utils import parametrize

from runtime.base.private_names import Feature
from runtime.base.tensors import module_facts
from runtime.base.tensors.local_shards import find_storage
from runtime.base.tensors.module_facts import Submodule, walk_modules
from runtime.errors import MisuseError
from runtime.weights import fsdp

_EXTRA_STATE_KEY = "_extra_state"
"""The last part of the key under which a state dict has the result of `get_extra_state()`."""

_CACHE_CLEARING = Feature(
    "clearing the cache of parametrizations",
    "torch",
    "inside `parametrize.cached()`, a forward goes on with the weights from before an update",
)


class NamedWeights(NamedTuple):
    """The tensors or shards of a model by name, and what a module tells about them."""

    values: dict[str, Any]
    buffer_names: set[str]
    float32_names: dict[str, set[str]]
    """By dtype, the tensors that the model keeps in float32 when it is loaded in that dtype."""

    def rename(self, new_names: Mapping[str, str]) -> NamedWeights:
        """Return only the entries that `new_names` has, under those names."""

        def rename_all(names: Iterable[str]) -> set[str]:
            return {new_names[name] for name in names if name in new_names}

        return NamedWeights(
            {new_names[name]: value for name, value in self.values.items() if name in new_names},
            rename_all(self.buffer_names),
            {dtype: rename_all(names) for dtype, names in self.float32_names.items()},
        )


def list_weights(weights: object, *, writable: bool) -> NamedWeights:
    """List the weights of a module or a dict, or raise `MisuseError`.

    With `writable`, this also drops what torch has derived from the present values.
    """
    if isinstance(weights, torch.nn.Module):
        listed = _list_module(weights, writable)
    elif isinstance(weights, Mapping):
        listed = _list_dict(weights, writable)
    else:
        raise MisuseError(
            f"the weights must be a module or a dict of tensors, not a {type(weights).__name__}: "
            "pass the model itself"
        )

    if writable:
        if not listed.values:
            raise MisuseError("the receiver has no tensors: pass the model itself")
        # Clear the caches of `torch.autocast` and `parametrize.cached`. Otherwise the next forward
        # would reuse tensors that were computed from the old weights.
        torch.clear_autocast_cache()
        if _CACHE_CLEARING.finds(parametrize, "_cache"):
            parametrize._cache.clear()
    return listed


def _list_dict(weights: Mapping[Any, Any], writable: bool) -> NamedWeights:
    values = {}
    for name, value in weights.items():
        if not isinstance(name, str) or not name:
            raise MisuseError(f"the names of the weights must be strings, but one is {name!r}")
        if not _is_extra_state(name):
            values[str.__str__(name)] = value
    fsdp.refuse_flattened(values)
    if writable:
        fsdp.reshard_owners(values)
    return NamedWeights(values, set(), {})


def _list_module(root: torch.nn.Module, writable: bool) -> NamedWeights:
    submodules = walk_modules(Submodule(root))
    modules = [submodule.module for submodule in submodules]
    fsdp.reshard_modules(modules)

    name_prefixes = {submodule.key_prefix: submodule.name_prefix for submodule in submodules}
    has_wrappers = any(key != name for key, name in name_prefixes.items())
    values = {}
    for key, value in root.state_dict(keep_vars=True).items():
        if _is_extra_state(key):
            continue
        name = _remove_wrappers(key, name_prefixes) if has_wrappers else key
        if name in values:
            raise MisuseError(f"a wrapper and its module both have {name!r}: pass a dict instead")
        values[name] = value
    fsdp.refuse_flattened(values)

    buffers = [buffer for module in modules for buffer in module._buffers.values()]
    if writable:
        parameters = [parameter for module in modules for parameter in module._parameters.values()]
        _refuse_copies(values, [*parameters, *buffers])
    buffer_ids = set(map(id, buffers))
    buffer_names = {name for name, value in values.items() if id(value) in buffer_ids}
    # Only senders cast their weights, so a receiver need not know which must stay in float32.
    float32_names = {} if writable else module_facts.find_float32_names(submodules, values)
    return NamedWeights(values, buffer_names, float32_names)


def list_submodules(
    root: torch.nn.Module, skipped: Container[str] = ()
) -> list[tuple[str, torch.nn.Module]]:
    """List a module and all modules in it, each with the prefix of its weights' names.

    Children whose attribute is in `skipped` are left out, with all that is in them.
    """
    submodules = walk_modules(Submodule(root), skipped)
    return [(each.name_prefix, each.module) for each in submodules]


def _remove_wrappers(key: str, name_prefixes: dict[str, str]) -> str:
    """Turn a key of the state dict into a name, by the innermost module whose prefix it has."""
    end = key.rfind(".") + 1
    while key[:end] not in name_prefixes:
        end = key.rfind(".", 0, end - 1) + 1
    return name_prefixes[key[:end]] + key[end:]


def _is_extra_state(key: str) -> bool:
    return key.rpartition(".")[2] == _EXTRA_STATE_KEY


def _refuse_copies(values: dict[str, Any], own_tensors: list[torch.Tensor | None]) -> None:
    """Raise `MisuseError` unless each value is one of a module's own tensors, or a view of one."""
    own_ids = {id(tensor) for tensor in own_tensors if tensor is not None}
    others = {name: value for name, value in values.items() if id(value) not in own_ids}
    if not others:
        return
    own_storages = set(map(find_storage, own_tensors)) - {None}
    for name, value in others.items():
        if find_storage(value) not in own_storages:
            raise MisuseError(
                f"the module's state_dict() computes {name!r} instead of returning a parameter or "
                "a buffer, as hooks and quantized layers do, so a write to it would be lost: "
                "receive with WeightReceiver(load=...), or send and receive only the parameters "
                "that are trained. Quantized weights are wrong without their scales"
            )
