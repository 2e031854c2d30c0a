"""How objects with `state_dict()` are restored: what is read in place, and what their `load_state_dict` gets.

Each `of_…` function gives a `Way`. A `LookupError` says what does not fit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from runtime.checkpoint.snapshot import is_a, is_tensor, stateful, uncompiled
from runtime.control.messages import listed

_MOMENTS = ("exp_avg", "exp_avg_sq", "momentum_buffer")


class Way(NamedTuple):
    """How one object is restored."""

    template: Any
    """The part of the state that is read in place."""
    shown: Any
    """The object's present state, by the saved keys. It says on which devices the rest belongs."""
    load: Callable[[Any], object]
    """Takes the state as it was read."""


class Like(NamedTuple):
    """Stands for an optimizer's state of a parameter, which a new optimizer does not have yet. `same_shape`: the entries
    that must have the parameter's shape. `is_cast`: loading converts those to the parameter's dtype."""

    parameter: Any
    same_shape: tuple[str, ...]
    is_cast: bool


def is_sharded(value: Any) -> bool:
    return is_tensor(value) and hasattr(value, "device_mesh")


def of_module(module: Any, saved: Mapping[str, Any], versions: Mapping[str, Any]) -> Way:
    """Buffers and extra state may change their size, so only parameters are read in place."""
    own, buffers = module.state_dict(), dict(module.named_buffers(remove_duplicate=False))
    names, keys = {uncompiled(name): name for name in own}, {uncompiled(key): key for key in saved}
    now = getattr(own, "_metadata", {})
    own._metadata = {
        name: versions.get(uncompiled(f"{name}."), about) for name, about in now.items()
    }
    sides = {"not saved": names.keys() - keys, "only saved": keys.keys() - names}
    odd = [f"{side}: {listed(sorted(some), 5)}" for side, some in sides.items() if some]
    if odd and own._metadata == now:  # a module converts what an older version of it has saved
        raise LookupError(f"and what was saved have different entries ({'; '.join(odd)})")

    def is_fixed(name: str) -> bool:
        varies = (
            name in buffers
            or name.endswith("_extra_state")
            or is_a(own[name], "UninitializedTensorMixin")
        )
        return is_sharded(own[name]) or not varies

    def load(state: Mapping[str, Any]) -> None:
        own.clear()
        own.update({names.get(uncompiled(key), key): value for key, value in state.items()})
        module.load_state_dict(own)

    in_place = {
        keys[plain]: own[name] for plain, name in names.items() if plain in keys and is_fixed(name)
    }
    shown = {keys[plain]: own[name] for plain, name in names.items() if plain in keys}
    return Way(in_place, shown, load)


def of_optimizer(optimizer: Any, groups: list[Mapping[str, Any]], keys: list[Any]) -> Way:
    """Parameters match by position, as in torch. `torch.distributed.checkpoint` has made text of the state's `keys`."""
    sizes = [[len(group["params"]) for group in some] for some in (optimizer.param_groups, groups)]
    if sizes[0] != sizes[1]:
        raise LookupError(f"has groups of {sizes[0]} parameters, but was saved with {sizes[1]}")
    numbers, parameters = dict[str, Any](), dict[str, Any]()
    for own, saved in zip(optimizer.param_groups, groups, strict=True):
        names = own.get("param_names", []), saved.get("param_names", [])
        if names[0] != names[1] and sorted(names[0]) == sorted(names[1]):
            raise LookupError("has its parameters in another order than when it was saved")
        for key, parameter in zip(saved["params"], own["params"], strict=True):
            numbers[str(key)], parameters[str(key)] = key, parameter
    moments = _MOMENTS if type(optimizer).__module__.startswith("torch.optim") else ()

    def load(state: dict[str, Any]) -> None:
        by_number = {
            numbers.get(str(key), key): value for key, value in state.get("state", {}).items()
        }
        optimizer.load_state_dict(state | {"state": by_number})

    is_cast = not _has_custom_loading(optimizer)
    likes = {
        key: Like(parameters[str(key)], moments, is_cast) for key in keys if str(key) in parameters
    }
    return Way({"state": likes}, _show_optimizer(optimizer, groups), load)


def _has_custom_loading(optimizer: Any) -> bool:
    """Tell whether user code takes part in `load_state_dict`, as to keep fp32 moments of bf16 weights."""
    has_hooks = any(
        getattr(optimizer, f"_optimizer_load_state_dict_{when}_hooks", None)
        for when in ("pre", "post")
    )
    loader_module = getattr(optimizer.load_state_dict, "__module__", None) or ""
    is_replaced = "load_state_dict" in vars(optimizer) or not loader_module.startswith("torch.")
    return has_hooks or is_replaced


def _show_optimizer(optimizer: Any, groups: list[Mapping[str, Any]]) -> dict[str, Any]:
    """Return an optimizer's present state, with parameters numbered as in the saved `groups`."""
    try:
        own = dict(optimizer.state_dict())
    except Exception:  # noqa: BLE001 - ZeroRedundancyOptimizer can load, but shows nothing unasked
        return {"param_groups": optimizer.param_groups}
    own_keys = [key for group in own.get("param_groups", []) for key in group["params"]]
    saved_keys = [key for group in groups for key in group["params"]]
    renamed = dict(zip(own_keys, saved_keys, strict=False))
    own["state"] = {renamed.get(key, key): value for key, value in own.get("state", {}).items()}
    return own


def of_other(thing: Any) -> Way:
    own = thing.state_dict()
    return Way(
        _sharded_only(own), own, lambda state: thing.load_state_dict(_renumbered(state, own))
    )


def numbered_as(own: Mapping[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
    """`torch.distributed.checkpoint` makes text of all keys. They are numbers again where those of `own` are."""
    are_digits = all(isinstance(key, str) and key.removeprefix("-").isdecimal() for key in saved)
    if are_digits and set(map(type, own)) == {int}:
        for key in list(saved):
            saved[int(key)] = saved.pop(key)
    return saved


def _renumbered(state: Any, own: Any) -> Any:
    """`numbered_as` at every depth, in place."""
    if isinstance(state, dict) and isinstance(own, Mapping):
        for key in numbered_as(own, state).keys() & own.keys():
            _renumbered(state[key], own[key])
    elif isinstance(state, list) and isinstance(own, list):
        for pair in zip(state, own, strict=False):
            _renumbered(*pair)
    return state


def _sharded_only(value: Any) -> Any:
    """Keep what must fit as it is. All else may differ, like the size of a replay buffer."""
    if stateful(value) is not None or is_sharded(value):
        return value
    if isinstance(value, Mapping):
        return {
            key: kept for key, item in value.items() if (kept := _sharded_only(item)) is not None
        } or None
    if isinstance(value, list | tuple):
        items = [_sharded_only(item) for item in value]
        if any(item is not None for item in items):
            return items
    return None
