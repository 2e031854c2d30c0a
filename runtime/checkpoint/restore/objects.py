"""Decide what of an object is read in place, and what its `load_state_dict` gets.

Each `plan_…` function returns an `ObjectPlan`, or raises `LookupError` for what does not fit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from runtime.base import private_names
from runtime.base.annotations import read_signature
from runtime.base.tensors.local_shards import is_tensor, is_torch_instance, is_wrapper
from runtime.base.tensors.tensor_names import DDP_PREFIX, strip_wrapper_names
from runtime.base.tensors.tensor_shards import list_tensor_shards
from runtime.checkpoint.format.index import SCALARS, MisfitError, Path, format_path, is_flat_list
from runtime.checkpoint.snapshot import find_stateful, make_empty_module_state, strip_compile_prefix
from runtime.errors import CheckpointError, join_names

OPTIMIZER_ADVICE = (
    "put each optimizer itself into the state, in place of its state_dict() or of an object that "
    "wraps it"
)

_BUFFERS_IN_PLACE = private_names.Feature(
    "restoring buffers in place", "torch", "a restore holds a second copy of a module's buffers"
)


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
    return _is_defined_in_package(owner.load_state_dict, "torch.")


def list_module_paths(state: Any) -> Iterator[Path]:
    """Yield the paths of the tensors of a module, or of the modules that are entries of a dict."""
    entries: dict[Path, Any] = {(): state}
    if isinstance(state, Mapping) and find_stateful(state) is None:
        entries = {(key,): value for key, value in state.items()}
    for path, value in entries.items():
        module = find_stateful(value)
        if is_torch_instance(module, "Module"):
            for name, entry in module.state_dict().items():
                if is_tensor(entry):
                    yield (*path, strip_compile_prefix(name))


def plan_module(module: Any, saved: Mapping[str, Any], versions: Mapping[str, Any]) -> ObjectPlan:
    """Plan to restore a torch module in place, except for buffers that loading may resize."""
    own_state = module.state_dict()
    # Either side may have been compiled, so entries are matched by their plain names.
    own_names = {strip_compile_prefix(name): name for name in own_state}
    saved_names = {strip_compile_prefix(name): name for name in saved}

    # The module is told which versions of its parts have saved the state.
    if versions:
        operation = "restoring a module with the versions of its parts"
        private_names.require(operation, "torch", make_empty_module_state(), "_metadata")
    own_versions = getattr(own_state, "_metadata", {})
    own_state._metadata = {
        name: versions.get(strip_compile_prefix(f"{name}."), version)
        for name, version in own_versions.items()
    }
    # If the versions differ, the module converts the state, and other entries are expected.
    if own_state._metadata == own_versions:
        _refuse_different_entries(set(own_names), set(saved_names))

    resizable = _find_resizable_buffers(module)

    def is_fixed(name: str) -> bool:
        value = own_state[name]
        is_lazy = is_torch_instance(value, "UninitializedTensorMixin")
        varies = is_lazy or name in resizable or name.endswith("_extra_state")
        return is_wrapper(value) or not varies

    def load(state: Mapping[str, Any]) -> None:
        # The module's own dict is used again, since it carries the versions.
        own_state.clear()
        for saved_name, value in state.items():
            own_state[own_names.get(strip_compile_prefix(saved_name), saved_name)] = value
        _load_module(module, own_state)

    in_place = Template()
    live = {}
    for stripped_name, own_name in own_names.items():
        if stripped_name in saved_names:
            saved_name = saved_names[stripped_name]
            live[saved_name] = own_state[own_name]
            if is_fixed(own_name):
                in_place[saved_name] = own_state[own_name]
    return ObjectPlan(in_place, live, load)


def _load_module(module: Any, state: Mapping[str, Any]) -> None:
    """Load a state strictly, except for entries that the module lists and does not take back.

    The 4-bit layers of bitsandbytes do that with their scales, which have been filled in place.
    """
    try:
        module.load_state_dict(state)
    except RuntimeError as error:
        if "strict" not in read_signature(module.load_state_dict).parameters:
            raise
        missing, unexpected = module.load_state_dict(state, strict=False) or ((), ())
        present = module.state_dict()
        if missing or not unexpected or not all(is_tensor(present.get(key)) for key in unexpected):
            raise
        differing = [key for key in unexpected if not present[key].cpu().equal(state[key].cpu())]
        if differing:
            raise CheckpointError(
                f"the module does not load {join_names(differing, 3)}, and has other values there "
                "than were saved: build and quantize it from the same weights as the saved one"
            ) from error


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


def _refuse_different_entries(own_names: set[str], saved_names: set[str]) -> None:
    differences = []
    if own_names - saved_names:
        differences.append(f"not saved: {join_names(sorted(own_names - saved_names), 5)}")
    if saved_names - own_names:
        differences.append(f"only saved: {join_names(sorted(saved_names - own_names), 5)}")
    if differences:
        raise LookupError(f"and what was saved have different entries ({'; '.join(differences)})")


def _find_resizable_buffers(module: Any) -> set[str]:
    """Return the names of the buffers below modules that load with code of their own."""
    buffers = {name for name, _ in module.named_buffers(remove_duplicate=False)}
    if not buffers or not _is_defined_in_package(module.load_state_dict, "torch.nn."):
        return buffers
    if not _BUFFERS_IN_PLACE.finds(module, "_load_from_state_dict", "_load_state_dict_pre_hooks"):
        return buffers
    custom_prefixes = []
    for name, submodule in module.named_modules(remove_duplicate=False):
        uses_torch_loader = _is_defined_in_package(submodule._load_from_state_dict, "torch.nn.")
        if submodule._load_state_dict_pre_hooks or not uses_torch_loader:
            custom_prefixes.append(f"{name}." if name else "")
    prefixes = tuple(custom_prefixes)
    return {name for name in buffers if name.startswith(prefixes)}


def _is_defined_in_package(method: Any, package: str) -> bool:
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
