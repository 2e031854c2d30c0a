"""Decide what of an object is read in place, and what its `load_state_dict` gets.

Each `plan_…` function returns an `ObjectPlan`, or raises `LookupError` for what does not fit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from runtime.base.tensors.local_shards import is_tensor, is_wrapper
from runtime.base.tensors.tensor_names import DDP_PREFIX, strip_wrapper_names
from runtime.base.tensors.tensor_shards import list_tensor_shards
from runtime.checkpoint.format.index import SCALARS, MisfitError, Path, format_path, is_flat_list
from runtime.checkpoint.snapshot import find_stateful


class Template(dict[Any, Any]):
    """Those entries of a dict that are restored in place.

    The dict itself is rebuilt with the keys that were saved.
    """


class FixedLayout(dict[str, Any]):
    """Plain data in an object's `state_dict()` that a restore must find unchanged.

    It is compared before anything is filled, which `load_state_dict` would be too late for. That
    method then gets None in its place.
    """

    def __init__(self, facts: Mapping[str, Any], advice: str) -> None:
        super().__init__(facts)
        self._advice = advice

    def refuse_other(self, saved: Mapping[str, Any], path: Path) -> None:
        """Raise `MisfitError` for the first fact that was saved with another value."""
        for name, own in self.items():
            if saved.get(name) != own:
                raise MisfitError(
                    f"{format_path(path[:-1])} was saved with {name}={saved.get(name)}, "
                    f"but has {own} here: {self._advice}"
                )


class ObjectPlan(NamedTuple):
    """The plan for restoring one object that has `load_state_dict`."""

    template: Any
    """The part of the state that is read in place."""
    live: Any
    """The object's present state, by the saved keys. It says on which devices the rest belongs."""
    load: Callable[[Any], object]
    """The function that gives the object the state that was read."""


def needs_dict(owner: Any) -> bool:
    """Return whether an object loads its state with torch's code, which takes only a dict."""
    return is_defined_in_package(owner.load_state_dict, "torch.")


def match_wrapped_names(own: Mapping[Any, Any], saved: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the keys of `own` by the saved ones, if only the wrappers of modules set them apart.

    The names of `named_parameters()` change with DDP, `torch.compile` and activation checkpointing.
    """
    if own.keys() == saved.keys() or len(own) != len(saved):
        return {}
    if not all(isinstance(key, str) and is_tensor(value) for key, value in own.items()):
        return {}
    own_keys, saved_keys = _map_plain_names(own), _map_plain_names(saved)
    if own_keys.keys() != saved_keys.keys() or len(own_keys) != len(own):
        return {}
    return {saved_keys[name]: key for name, key in own_keys.items()}


def _map_plain_names(entries: Mapping[Any, Any]) -> dict[str, Any]:
    keys = {strip_wrapper_names(str(key)): key for key in entries}
    if all(name.startswith(DDP_PREFIX) for name in keys):
        return {name.removeprefix(DDP_PREFIX): key for name, key in keys.items()}
    return keys


def is_defined_in_package(method: Any, package: str) -> bool:
    """Return whether the name of a function's module begins with `package`."""
    return str(getattr(method, "__module__", "")).startswith(package)


def plan_other_object(owner: Any, own: Any, templates: Mapping[int, Template]) -> ObjectPlan:
    """Plan to restore an object of which little is known but its `state_dict()`, which is `own`.

    `templates` are those of certain dicts in `own`, by their ids.
    """

    def load(state: Any) -> None:
        owner.load_state_dict(_restore_nested_integer_keys(state, own))

    return ObjectPlan(select_entries_restored_in_place(own, templates), own, load)


def restore_integer_keys(own: Mapping[Any, Any], saved: dict[Any, Any]) -> dict[Any, Any]:
    """Turn text keys into integers where those of `own` are, since `dcp.save` stores text."""
    are_digits = all(isinstance(key, str) and key.removeprefix("-").isdecimal() for key in saved)
    if are_digits and set(map(type, own)) == {int}:
        for key in list(saved):
            saved[int(key)] = saved.pop(key)
    return saved


def _restore_nested_integer_keys(state: Any, own: Any) -> Any:
    """Apply `restore_integer_keys` at every depth of a state, in place."""
    if isinstance(state, dict) and isinstance(own, Mapping):
        for key in restore_integer_keys(own, state).keys() & own.keys():
            _restore_nested_integer_keys(state[key], own[key])
    elif isinstance(state, list) and isinstance(own, list) and not is_flat_list(state):
        for pair in zip(state, own, strict=False):
            _restore_nested_integer_keys(*pair)
    return state


def select_entries_restored_in_place(value: Any, templates: Mapping[int, Template]) -> Any:
    """Return the parts of a state that are restored in place, or None if there are none.

    These are stateful objects, `TensorShard`s, DTensors and other tensor subclasses. All else may
    differ from what was saved, like the size of a replay buffer. A `FixedLayout` is kept to be
    compared.
    """
    if (
        find_stateful(value) is not None
        or is_wrapper(value)
        or list_tensor_shards(value)
        or isinstance(value, FixedLayout)
    ):
        return value
    if isinstance(value, Mapping):
        if id(value) in templates:
            return templates[id(value)]
        entries = {
            key: select_entries_restored_in_place(item, templates) for key, item in value.items()
        }
        template = Template((key, kept) for key, kept in entries.items() if kept is not None)
        return template or None
    if isinstance(value, list | tuple) and not SCALARS.issuperset(map(type, value)):
        items = [select_entries_restored_in_place(item, templates) for item in value]
        if any(item is not None for item in items):
            return items
    return None
