"""Decide what of an object is read in place, and what its `load_state_dict` gets.

Each `of_…` function gives a `ObjectPlan`. A `LookupError` says what does not fit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from runtime.checkpoint.index import SCALARS, Path, is_flat_list
from runtime.checkpoint.snapshot import find_stateful, strip_compile_prefix
from runtime.checkpoint.tensors import is_tensor, is_torch_instance, is_wrapper
from runtime.errors import join_names


class Template(dict[Any, Any]):
    """Holds the entries of a dict that are read in place. The dict is made anew, as saved."""


class ObjectPlan(NamedTuple):
    """How one object is restored."""

    template: Any
    """The part of the state that is read in place."""
    shown: Any
    """The object's present state, by the saved keys. It says on which devices the rest belongs."""
    load: Callable[[Any], object]
    """Takes the state as it was read."""


def needs_dict(thing: Any) -> bool:
    """Tell whether an object loads its state with code of torch, which takes nothing but a dict."""
    return _is_of_torch(thing.load_state_dict, "torch.")


def list_module_paths(state: Any) -> Iterator[Path]:
    """Yield the paths of the tensors of a module, or of the modules that are entries of a dict."""
    is_dict = isinstance(state, Mapping) and find_stateful(state) is None
    entries = {(key,): value for key, value in state.items()} if is_dict else {(): state}
    for path, value in entries.items():
        module = find_stateful(value)
        if is_torch_instance(module, "Module"):
            for name, entry in module.state_dict().items():
                if is_tensor(entry):
                    yield (*path, strip_compile_prefix(name))


def plan_module(module: Any, saved: Mapping[str, Any], versions: Mapping[str, Any]) -> ObjectPlan:
    """Plan to restore a module. All is read in place but what the module may resize as it loads."""
    own = module.state_dict()
    names = {strip_compile_prefix(name): name for name in own}
    keys = {strip_compile_prefix(key): key for key in saved}

    own_versions = getattr(own, "_metadata", {})
    own._metadata = {
        name: versions.get(strip_compile_prefix(f"{name}."), about)
        for name, about in own_versions.items()
    }
    sides = {"not saved": names.keys() - keys, "only saved": keys.keys() - names}
    odd = [f"{side}: {join_names(sorted(some), 5)}" for side, some in sides.items() if some]
    # A module converts what an older version of it has saved.
    if odd and own._metadata == own_versions:
        raise LookupError(f"and what was saved have different entries ({'; '.join(odd)})")

    resizable = _find_resizable_buffers(module)

    def is_fixed(name: str) -> bool:
        value = own[name]
        is_lazy = is_torch_instance(value, "UninitializedTensorMixin")
        varies = is_lazy or name in resizable or name.endswith("_extra_state")
        return is_wrapper(value) or not varies

    def load(state: Mapping[str, Any]) -> None:
        own.clear()
        own.update(
            {names.get(strip_compile_prefix(key), key): value for key, value in state.items()}
        )
        module.load_state_dict(own)

    common = {keys[plain]: name for plain, name in names.items() if plain in keys}
    in_place = Template((key, own[name]) for key, name in common.items() if is_fixed(name))
    shown = {key: own[name] for key, name in common.items()}
    return ObjectPlan(in_place, shown, load)


def _find_resizable_buffers(module: Any) -> set[str]:
    """Return the names of the buffers below modules that load with code of their own."""
    buffers = {name for name, _ in module.named_buffers(remove_duplicate=False)}
    if not buffers or not _is_of_torch(module.load_state_dict, "torch.nn."):
        return buffers
    prefixes = tuple(
        f"{name}." if name else ""
        for name, part in module.named_modules(remove_duplicate=False)
        if part._load_state_dict_pre_hooks
        or not _is_of_torch(part._load_from_state_dict, "torch.nn.")
    )
    return {name for name in buffers if name.startswith(prefixes)}


def _is_of_torch(method: Any, package: str) -> bool:
    return str(getattr(method, "__module__", "")).startswith(package)


def plan_other_object(thing: Any) -> ObjectPlan:
    """Plan to restore an object of which nothing is known but its `state_dict()`."""
    own = thing.state_dict()

    def load(state: Any) -> None:
        thing.load_state_dict(_renumbered(state, own))

    return ObjectPlan(_keep_fixed(own), own, load)


def restore_integer_keys(own: Mapping[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
    """Make keys numbers again where those of `own` are, since `dcp.save` makes text of all."""
    are_digits = all(isinstance(key, str) and key.removeprefix("-").isdecimal() for key in saved)
    if are_digits and set(map(type, own)) == {int}:
        for key in list(saved):
            saved[int(key)] = saved.pop(key)
    return saved


def _renumbered(state: Any, own: Any) -> Any:
    """`restore_integer_keys` at every depth, in place."""
    if isinstance(state, dict) and isinstance(own, Mapping):
        for key in restore_integer_keys(own, state).keys() & own.keys():
            _renumbered(state[key], own[key])
    elif isinstance(state, list) and isinstance(own, list) and not is_flat_list(state):
        for pair in zip(state, own, strict=False):
            _renumbered(*pair)
    return state


def _keep_fixed(value: Any) -> Any:
    """Keep what must fit as it is: objects, DTensors and other tensor subclasses.

    All else may differ, like the size of a replay buffer.
    """
    if find_stateful(value) is not None or is_wrapper(value):
        return value
    if isinstance(value, Mapping):
        entries = {key: _keep_fixed(item) for key, item in value.items()}
        return Template((key, kept) for key, kept in entries.items() if kept is not None) or None
    if isinstance(value, list | tuple) and not SCALARS.issuperset(map(type, value)):
        items = [_keep_fixed(item) for item in value]
        if any(item is not None for item in items):
            return items
    return None
