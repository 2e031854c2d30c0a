"""List the weights of a module or a dict by name, so that a write to them reaches the next forward.

A module's weights are its state dict, with the names that it would have without DDP,
`torch.compile` and activation checkpointing.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch.nn.utils import parametrize

from runtime.base.local_shards import WRAPPED_MODULE_ATTRIBUTES, find_storage
from runtime.base.private_names import Feature
from runtime.errors import MisuseError
from runtime.weights import fsdp

_EXTRA_STATE_KEY = "_extra_state"
"""The last part of the key under which a state dict has the result of `get_extra_state()`."""
_ACTIVATION_WRAPPER_ATTRIBUTE = "_checkpoint_wrapped_module"

_CACHE_CLEARING = Feature(
    "clearing the cache of parametrizations",
    "torch",
    "inside `parametrize.cached()`, a forward goes on with the weights from before an update",
)


class NamedWeights(NamedTuple):
    """The tensors or shards of a model by name, and which of them are known to be buffers."""

    values: dict[str, Any]
    buffer_names: set[str]


class _Submodule(NamedTuple):
    """A module in a model, with the prefix of its keys in the state dict and of its names."""

    module: torch.nn.Module
    key_prefix: str
    name_prefix: str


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
            "pass the model, or its state_dict()"
        )

    if writable:
        if not listed.values:
            raise MisuseError("the receiver has no tensors: pass the model, or its state_dict()")
        # Inside `torch.autocast` and `parametrize.cached`, a forward reuses what the last computed.
        torch.clear_autocast_cache()
        if _CACHE_CLEARING.finds(parametrize, "_cache"):
            parametrize._cache.clear()
    return listed


def _list_dict(weights: Mapping[Any, Any], writable: bool) -> NamedWeights:
    values = {}
    for name, value in weights.items():
        if not isinstance(name, str) or not name:
            raise MisuseError(f"the names of the weights must be text, but one is {name!r}")
        if not _is_extra_state(name):
            values[str.__str__(name)] = value
    fsdp.refuse_flattened(values)
    if writable:
        fsdp.reshard_owners(values)
    return NamedWeights(values, set())


def _list_module(root: torch.nn.Module, writable: bool) -> NamedWeights:
    submodules = list(_walk_modules(_Submodule(root, "", "")))
    modules = [submodule.module for submodule in submodules]
    fsdp.reshard_modules(modules)

    name_prefixes = {submodule.key_prefix: submodule.name_prefix for submodule in submodules}
    values = {}
    for key, value in root.state_dict(keep_vars=True).items():
        if _is_extra_state(key):
            continue
        name = _remove_wrappers(key, name_prefixes)
        if name in values:
            raise MisuseError(f"a wrapper and its module both have {name!r}: pass a dict instead")
        values[name] = value
    fsdp.refuse_flattened(values)

    buffers = [buffer for module in modules for buffer in module._buffers.values()]
    if writable:
        parameters = [parameter for module in modules for parameter in module._parameters.values()]
        _refuse_copies(values, [*parameters, *buffers])
    buffer_ids = set(map(id, buffers))
    return NamedWeights(values, {name for name, value in values.items() if id(value) in buffer_ids})


def _walk_modules(parent: _Submodule) -> Iterator[_Submodule]:
    """Yield a module and all modules in it. One that has several names comes once for each."""
    yield parent
    kind: type = type(parent.module)
    wrapped_attribute = _find_wrapped_attribute(kind)
    for attribute, child in parent.module._modules.items():
        if child is None:
            continue
        key_prefix = f"{parent.key_prefix}{attribute}."
        name_prefix = f"{parent.name_prefix}{attribute}."
        if attribute == wrapped_attribute:
            name_prefix = parent.name_prefix
            if attribute == _ACTIVATION_WRAPPER_ATTRIBUTE:
                # This wrapper takes itself out of the keys of the state dict.
                key_prefix = parent.key_prefix
        yield from _walk_modules(_Submodule(child, key_prefix, name_prefix))


@functools.lru_cache(maxsize=1024)
def _find_wrapped_attribute(kind: type) -> str | None:
    """Return the attribute that holds the wrapped module, if `kind` is one of torch's wrappers."""
    attributes = {**WRAPPED_MODULE_ATTRIBUTES, "ActivationWrapper": _ACTIVATION_WRAPPER_ATTRIBUTE}
    for base in kind.__mro__:
        if base.__module__.startswith("torch.") and base.__name__ in attributes:
            return attributes[base.__name__]
    return None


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
                "receive with WeightReceiver(load=...), or pass dict(model.named_parameters())"
            )
