"""Plan to restore a torch module: in place, except for what its own code makes while it loads."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from runtime.base import private_names
from runtime.base.annotations import read_signature
from runtime.base.tensors.local_shards import is_tensor, is_torch_instance, is_wrapper
from runtime.base.tensors.tensor_names import get_dtype, strip_wrapper_names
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

    custom: tuple[str, ...]
    """Those with any such code, which may resize buffers, as an observer of quantization does."""
    third_party: tuple[str, ...]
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
    loaders = _find_loaders(module)
    if loaders.third_party:
        _let_module_grow(module, saved, loaders.third_party)

    own_state = module.state_dict()
    # Either side may have been compiled, so entries are matched by their plain names.
    own_names = {strip_compile_prefix(name): name for name in own_state}
    saved_names = {strip_compile_prefix(name): name for name in saved}
    own_versions = getattr(own_state, "_metadata", {})
    saved_versions = _match_versions(own_versions, versions)
    # Require the same entries only if the saved submodule versions (the state dict's `_metadata`)
    # equal the module's. Otherwise the module converts the older state while it loads, and the
    # entries may differ.
    if saved_versions == own_versions:
        _refuse_different_entries(set(own_names), set(saved_names))

    resizable_buffers = _list_buffers_below(module, loaders.custom)

    def is_fixed(name: str) -> bool:
        value = own_state[name]
        # Compare without the names of wrappers. Activation checkpointing adds its name to the names
        # of buffers, but not to the keys of the state dict.
        is_resizable = strip_wrapper_names(name) in resizable_buffers
        varies = is_resizable or is_lazy(value) or name.endswith("_extra_state")
        return is_wrapper(value) or not varies

    renamed = _copy_without_entries(own_state)
    renamed._metadata = saved_versions

    def load(state: Mapping[str, Any]) -> None:
        for saved_name, value in state.items():
            renamed[own_names.get(strip_compile_prefix(saved_name), saved_name)] = value
        _load_module(module, renamed)

    in_place = Template()
    live = {}
    for stripped_name, own_name in own_names.items():
        if stripped_name in saved_names:
            saved_name = saved_names[stripped_name]
            live[saved_name] = own_state[own_name]
            if is_fixed(own_name):
                in_place[saved_name] = own_state[own_name]
    return ObjectPlan(in_place, live, load)


def _let_module_grow(module: Any, saved: Mapping[str, Any], prefixes: tuple[str, ...]) -> None:
    """Let the module's own code resize or add the tensors that were saved in another shape.

    For that it loads its present state, with zeros in those places. So a module that does not grow
    stays as it is, and the step can still be refused before anything has changed.
    """
    import torch

    state = module.state_dict()
    own_names = {strip_compile_prefix(name): name for name in state}
    if not own_names.keys() <= set(map(strip_compile_prefix, saved)):
        # The module has entries that were not saved, so it may have renamed some. Give it no zeros,
        # since its code might map an old name to a new one and load the zeros over real values.
        return
    parameters = module.named_parameters(remove_duplicate=False)
    parameter_names = {strip_wrapper_names(name) for name, _ in parameters}
    zeros = {}
    for saved_name, node in saved.items():
        kind, leaf = open_node(node)
        plain_name = strip_wrapper_names(saved_name)
        if kind != "tensor" or not plain_name.startswith(prefixes):
            continue
        name = own_names.get(strip_compile_prefix(saved_name), saved_name)
        own = state.get(name)
        # Resize only parameters. A buffer of a module with its own loading code is not filled in
        # place anyway, so it can take any shape in the real load.
        is_plain = type(own) in (torch.Tensor, torch.nn.Parameter)
        is_parameter = is_plain and plain_name in parameter_names
        if name not in state or (is_parameter and list(own.shape) != leaf["shape"]):
            device = "cpu" if own is None else own.device
            zeros[name] = torch.zeros(leaf["shape"], dtype=get_dtype(leaf["dtype"]), device=device)
    if not zeros:
        return

    replaced_names = zeros.keys() & state.keys()
    old_values = {name: state[name].detach().to("cpu", copy=True) for name in replaced_names}
    probe = _copy_without_entries(state)
    probe.update(state)
    probe.update(zeros)
    # Ignore a failure. Whatever still does not fit is refused later, with a better message.
    with suppress(Exception):
        module.load_state_dict(probe)

    # Put the old values back into each tensor that has kept its shape. Instead of growing, the
    # module may have resized the zeros, as by interpolation, and loaded them.
    present = module.state_dict()
    for name, old in old_values.items():
        if name in present and present[name].shape == old.shape:
            present[name].detach().copy_(old)


def _copy_without_entries(state: Mapping[str, Any]) -> Any:
    """Return an empty state dict that can carry `_metadata`, of the same class if possible."""
    if type(state) is dict or not isinstance(state, dict):
        return OrderedDict()
    empty = copy.copy(state)
    empty.clear()
    return empty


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
        differences.append(
            f"missing in the checkpoint: {join_names(sorted(own_names - saved_names), 5)}"
        )
    if saved_names - own_names:
        differences.append(
            f"only in the checkpoint: {join_names(sorted(saved_names - own_names), 5)}"
        )
    if differences:
        raise LookupError(f"and the checkpoint have different keys ({'; '.join(differences)})")


def _find_loaders(module: Any) -> _Loaders:
    """Find the submodules that load with code of their own. The empty prefix stands for all."""
    if not is_defined_in_package(module.load_state_dict, "torch."):
        return _Loaders(custom=("",), third_party=("",))
    if not is_defined_in_package(module.load_state_dict, "torch.nn."):
        return _Loaders(custom=("",), third_party=())
    if not _BUFFERS_IN_PLACE.finds(module, "_load_from_state_dict", "_load_state_dict_pre_hooks"):
        return _Loaders(custom=("",), third_party=())

    custom = []
    third_party = []
    for name, submodule in module.named_modules(remove_duplicate=False):
        loader = submodule._load_from_state_dict
        hooks = submodule._load_state_dict_pre_hooks.values()
        if not hooks and is_defined_in_package(loader, "torch.nn."):
            continue
        prefix = strip_wrapper_names(f"{name}.") if name else ""
        custom.append(prefix)
        if not all(is_defined_in_package(each, "torch.") for each in (loader, *hooks)):
            third_party.append(prefix)
    return _Loaders(tuple(custom), tuple(third_party))


def _list_buffers_below(module: Any, prefixes: tuple[str, ...]) -> set[str]:
    """Return the names of the buffers that have one of these prefixes, all without wrappers."""
    if not prefixes:
        return set()
    buffers = module.named_buffers(remove_duplicate=False)
    names = (strip_wrapper_names(name) for name, _ in buffers)
    return {name for name in names if name.startswith(prefixes)}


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
        plain_names = set(map(strip_wrapper_names, present))
        are_left_out = plain_names.isdisjoint(map(strip_wrapper_names, missing))
        are_listed = all(is_tensor(present.get(key)) for key in unexpected)
        if not (missing or unexpected) or not are_left_out or not are_listed:
            raise
        differing = [key for key in unexpected if not present[key].cpu().equal(state[key].cpu())]
        if differing:
            raise CheckpointError(
                f"the module does not load {join_names(differing, 3)}, and its own values differ "
                "from the saved ones: build and quantize it from the same weights as the saved one"
            ) from error
