"""Take apart the tensor subclasses in an optimizer's state, and put them together again.

A new optimizer has no state that a restore could fill. So a subclass is saved as its inner tensors
and a recipe of plain data, by torch's protocol of `__tensor_flatten__` and `__tensor_unflatten__`.
What the inner tensors mean is not known, so they cannot be cut or joined: each rank saves its own,
and they fit only the same shard of the parameter.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from runtime.base.tensors.local_shards import is_sharded, is_tensor, locate_tiles, unwrap_subclasses
from runtime.checkpoint.format.index import SCALARS, MisfitError, Path, format_path
from runtime.checkpoint.tensors import list_parts

RECIPE = "tensor recipe"
"""The key by which a dict is known to stand for a tensor. Its other key is "parts"."""


def take_apart(state: Mapping[str, Any], optimizer: Any) -> Mapping[str, Any]:
    """Return an optimizer's `state_dict()` with dicts of parts in place of its subclasses."""
    entries_by_key = state.get("state")
    if not isinstance(entries_by_key, Mapping):
        return state
    entries_by_key = {
        key: entries for key, entries in entries_by_key.items() if isinstance(entries, Mapping)
    }
    values = [value for entries in entries_by_key.values() for value in entries.values()]
    if not _quantizes_blocks(optimizer) and not any(map(_is_quantized, values)):
        return state

    parameters: dict[Any, Any] = {}
    for saved_group, group in zip(state["param_groups"], optimizer.param_groups, strict=True):
        parameters.update(zip(saved_group["params"], group["params"], strict=True))

    new_entries_by_key = dict(state["state"])
    for key in entries_by_key.keys() & parameters.keys():
        new_entries_by_key[key] = {
            name: _take_tensor_apart(value, parameters[key])
            for name, value in entries_by_key[key].items()
        }
    return {**state, "state": new_entries_by_key}


def _quantizes_blocks(optimizer: Any) -> bool:
    """Return whether this is a low-bit optimizer of torchao, which leaves small shards as they are.

    A rank may have only such shards, and must still save its state in the same form as the others.
    """
    is_torchao = any(kind.__module__.startswith("torchao.") for kind in type(optimizer).__mro__)
    return is_torchao and math.isfinite(getattr(optimizer, "block_size", math.inf))


def _take_tensor_apart(value: Any, parameter: Any) -> Any:
    """Return the dict that stands for one entry of a parameter's state, or else the entry."""
    # Take a sharded tensor apart even if it is not quantized. With uneven shards, only some ranks'
    # shards may be quantized, and all ranks have to save the entry in the same form.
    if not (_is_quantized(value) or is_sharded(value)):
        return value
    place = _describe_place(parameter)
    if is_sharded(value) != is_sharded(parameter):
        return value
    if is_sharded(value) and _describe_place(value) != place:
        return value

    local = _get_local_tensor(value)
    subclass_parts = list_parts(local)
    if subclass_parts is None:
        return {RECIPE: {"place": place}, "parts": {"local": local}}

    parts, _ = subclass_parts
    _, context = local.detach().__tensor_flatten__()
    if not _is_plain_data(context) or any(map(_is_quantized, parts.values())):
        return value
    recipe = {
        "place": place,
        "subclass": _name_class(type(local)),
        "arguments": [context, local.shape, local.stride()],
    }
    return {RECIPE: recipe, "parts": parts}


def plan_assembly(
    recipe: Mapping[str, Any], parameter: Any, path: Path
) -> Callable[[dict[str, Any]], Any]:
    """Return the function that makes a parameter's state from its parts. Raises `MisfitError`."""
    place = _describe_place(parameter)
    if recipe["place"] != place:
        raise MisfitError(
            f"{format_path(path)} belongs to a quantized optimizer, whose state cannot be "
            f"resharded. It was saved for {_format_place(recipe['place'])}, but this rank has "
            f"{_format_place(place)}. Restore it on the ranks and the mesh that saved it, "
            "or leave the optimizer out of the state to start it anew"
        )
    subclass = _find_class(recipe["subclass"], path) if "subclass" in recipe else None

    def assemble(parts: dict[str, Any]) -> Any:
        if subclass is None:
            local = parts["local"]
        else:
            local = subclass.__tensor_unflatten__(parts, *recipe["arguments"])
        if not is_sharded(parameter):
            return local

        from torch.distributed.tensor import DTensor

        return DTensor.from_local(
            local,
            parameter.device_mesh,
            parameter.placements,
            run_check=False,
            shape=parameter.shape,
            stride=parameter.stride(),
        )

    return assemble


def _get_local_tensor(tensor: Any) -> Any:
    return unwrap_subclasses(tensor._local_tensor if is_sharded(tensor) else tensor)


def _is_quantized(value: Any) -> bool:
    """Return whether this is a subclass of several tensors, or a DTensor with such a shard."""
    return is_tensor(value) and list_parts(_get_local_tensor(value)) is not None


def _is_plain_data(value: Any) -> bool:
    """Return whether a subclass's settings come back from an index as what they are."""
    import torch

    if type(value) is dict:
        return all(map(_is_plain_data, value.items()))
    if type(value) in (list, tuple, torch.Size):
        return all(map(_is_plain_data, value))
    return type(value) in SCALARS or isinstance(value, torch.dtype | torch.device)


def _describe_place(tensor: Any) -> dict[str, Any]:
    """Return a tensor's whole shape, and the offset and shape of each box that this rank holds."""
    shape = list(tensor.shape)
    boxes = [[[0] * len(shape), shape]]
    if is_sharded(tensor):
        tiles = locate_tiles(tensor).tiles
        boxes = [[list(tile.box.offset), list(tile.box.shape)] for tile in tiles]
    return {"shape": shape, "boxes": boxes}


def _format_place(place: Mapping[str, Any]) -> str:
    boxes = " and ".join(f"{shape} at {offset}" for offset, shape in place["boxes"])
    return f"{boxes or 'nothing'} of a parameter of shape {place['shape']}"


def _name_class(kind: type) -> str:
    # The rest of the module's name is left out, since libraries move their classes.
    package, _, _ = kind.__module__.partition(".")
    return f"{package}.{kind.__name__}"


def _find_class(name: str, path: Path) -> Any:
    """Find a subclass among those that the program has defined. A checkpoint imports nothing."""
    import torch

    found = set()
    unvisited: list[type] = [torch.Tensor]
    while unvisited:
        kind = unvisited.pop()
        unvisited += kind.__subclasses__()
        if _name_class(kind) == name and hasattr(kind, "__tensor_unflatten__"):
            found.add(kind)
    if len(found) != 1:
        raise MisfitError(
            f"{format_path(path)} was saved as a {name}, but the program has {len(found)} classes "
            "of that name: use the optimizer that saved it, or leave it out of the state"
        )
    return found.pop()
