"""Plan to restore a torch module: in place, except for what its own code makes while it loads."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from runtime.base import private_names
from runtime.base.annotations import read_signature
from runtime.base.tensors.local_shards import is_tensor, is_torch_instance, is_wrapper
from runtime.base.tensors.tensor_names import strip_wrapper_names
from runtime.checkpoint.format.index import Path, open_node
from runtime.checkpoint.restore.objects import ObjectPlan, Template, is_defined_in_package
from runtime.checkpoint.snapshot import find_stateful, make_empty_module_state, strip_compile_prefix
from runtime.checkpoint.tensors import is_lazy
from runtime.errors import CheckpointError, join_names

_BUFFERS_IN_PLACE = private_names.Feature(
    "restoring buffers in place", "torch", "a restore holds a second copy of a module's buffers"
)


class _Loaders(NamedTuple):
    """The prefixes of the submodules that do more than copy tensors, without wrappers' names."""

    special: tuple[str, ...]
    """Those with any such code, which may resize buffers, as an observer of quantization does."""
    own: tuple[str, ...]
    """Those with code from outside of torch, which may also resize parameters and add entries."""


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
    """Plan to restore a torch module. Raise `LookupError` if it has other entries than `saved`."""
    own_state = module.state_dict()
    # Either side may have been compiled, so entries are matched by their plain names.
    own_names = {strip_compile_prefix(name): name for name in own_state}
    saved_names = {strip_compile_prefix(name): name for name in saved}

    own_versions = getattr(own_state, "_metadata", {})
    saved_versions = _match_versions(own_versions, versions)
    loaders = _find_loaders(module)
    added = set()
    # If the versions differ, the module converts the state, and other entries are expected.
    if saved_versions == own_versions:
        only_saved = saved_names.keys() - own_names.keys()
        added = {name for name in only_saved if strip_wrapper_names(name).startswith(loaders.own)}
        _refuse_different_entries(set(own_names), saved_names.keys() - added)

    resizable_buffers = _list_buffers_below(module, loaders.special)
    in_place = Template()
    live = {}
    resized = {}
    for stripped_name, own_name in own_names.items():
        if stripped_name not in saved_names:
            continue
        saved_name = saved_names[stripped_name]
        value = own_state[own_name]
        live[saved_name] = value
        # Activation checkpointing shows in the names of submodules, but not in the state dict.
        plain_name = strip_wrapper_names(own_name)
        if is_wrapper(value):
            in_place[saved_name] = value
        elif is_lazy(value) or plain_name in resizable_buffers or own_name.endswith("_extra_state"):
            continue
        elif plain_name.startswith(loaders.own) and _has_other_shape(value, saved[saved_name]):
            resized[own_name] = value
        else:
            in_place[saved_name] = value

    def load(state: Mapping[str, Any]) -> None:
        renamed: Any = OrderedDict()
        for saved_name, value in state.items():
            renamed[own_names.get(strip_compile_prefix(saved_name), saved_name)] = value
        renamed._metadata = saved_versions
        if resized or added:
            _load_and_check(module, renamed, [*resized, *sorted(added)])
        else:
            _load_module(module, renamed)

    return ObjectPlan(in_place, live, load, list(resized.values()))


def _match_versions(own: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `_metadata` that tells a module which versions of its parts have saved a state."""
    if saved:
        operation = "restoring a module with the versions of its parts"
        private_names.require(operation, "torch", make_empty_module_state(), "_metadata")
    return {
        name: saved.get(strip_compile_prefix(f"{name}."), version) for name, version in own.items()
    }


def _refuse_different_entries(own_names: set[str], saved_names: set[str]) -> None:
    differences = []
    if own_names - saved_names:
        differences.append(f"not saved: {join_names(sorted(own_names - saved_names), 5)}")
    if saved_names - own_names:
        differences.append(f"only saved: {join_names(sorted(saved_names - own_names), 5)}")
    if differences:
        raise LookupError(f"and what was saved have different entries ({'; '.join(differences)})")


def _find_loaders(module: Any) -> _Loaders:
    """Find the submodules that load with special code. The empty prefix stands for all."""
    if not is_defined_in_package(module.load_state_dict, "torch."):
        return _Loaders(special=("",), own=("",))
    if not is_defined_in_package(module.load_state_dict, "torch.nn."):
        return _Loaders(special=("",), own=())
    if not _BUFFERS_IN_PLACE.finds(module, "_load_from_state_dict", "_load_state_dict_pre_hooks"):
        return _Loaders(special=("",), own=())

    special = []
    own = []
    for name, submodule in module.named_modules(remove_duplicate=False):
        loader = submodule._load_from_state_dict
        hooks = submodule._load_state_dict_pre_hooks.values()
        if not hooks and is_defined_in_package(loader, "torch.nn."):
            continue
        prefix = strip_wrapper_names(f"{name}.") if name else ""
        special.append(prefix)
        if not all(is_defined_in_package(each, "torch.") for each in (loader, *hooks)):
            own.append(prefix)
    return _Loaders(tuple(special), tuple(own))


def _list_buffers_below(module: Any, prefixes: tuple[str, ...]) -> set[str]:
    """Return the names of the buffers that have one of these prefixes, all without wrappers."""
    if not prefixes:
        return set()
    buffers = module.named_buffers(remove_duplicate=False)
    names = (strip_wrapper_names(name) for name, _ in buffers)
    return {name for name in names if name.startswith(prefixes)}


def _has_other_shape(value: Any, node: Any) -> bool:
    kind, leaf = open_node(node)
    return kind == "tensor" and is_tensor(value) and list(value.shape) != leaf["shape"]


def _load_and_check(module: Any, state: Mapping[str, Any], names: list[str]) -> None:
    """Load a state whose entries `names` do not fit yet, and check that the module has taken them.

    Its own code may skip them in silence, as with `strict=False`.
    """
    saved = {name: _describe_entry(state.get(name)) for name in names}
    failure = None
    try:
        _load_module(module, state)
    except RuntimeError as error:
        failure = error

    present = {strip_compile_prefix(name): value for name, value in module.state_dict().items()}
    for name in names:
        plain_name = strip_compile_prefix(name)
        own = _describe_entry(present[plain_name]) if plain_name in present else "missing"
        if own != saved[name]:
            raise CheckpointError(
                f"the step does not fit the module: {name} was saved as {saved[name]}, "
                f"but is {own} here, also after the module's own loading"
            ) from failure
    if failure is not None:
        raise failure


def _describe_entry(value: Any) -> str:
    return f"a tensor of shape {list(value.shape)}" if is_tensor(value) else "plain data"


def _load_module(module: Any, state: Mapping[str, Any]) -> None:
    """Load a state strictly, except where the module's `state_dict()` differs from what it loads.

    It may leave weights out, such as a frozen teacher's. Or it may list entries that it does not
    take back, as the 4-bit layers of bitsandbytes do with their scales, which are filled in place.
    """
    try:
        module.load_state_dict(state)
    except RuntimeError as error:
        if "strict" not in read_signature(module.load_state_dict).parameters:
            raise
        missing, unexpected = module.load_state_dict(state, strict=False) or ((), ())
        present = module.state_dict()
        are_left_out = present.keys().isdisjoint(missing)
        are_listed = all(is_tensor(present.get(key)) for key in unexpected)
        if not (missing or unexpected) or not are_left_out or not are_listed:
            raise
        differing = [key for key in unexpected if not present[key].cpu().equal(state[key].cpu())]
        if differing:
            raise CheckpointError(
                f"the module does not load {join_names(differing, 3)}, and has other values there "
                "than were saved: build and quantize it from the same weights as the saved one"
            ) from error
