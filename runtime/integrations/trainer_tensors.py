"""Choose the tensors of a model that a held step contains, and watch those that it leaves out.

As in Trainer's own checkpoints, only the frozen base model of an adapter is left out, since the
script builds it again at each start. A parameter's *fingerprint*, a checksum of some of its values,
shows whether the script has really built the same one.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

from runtime.base.tensors import fsdp_groups
from runtime.base.tensors.local_shards import is_sharded, is_torch_instance, unwrap_subclasses
from runtime.checkpoint.snapshot import find_stateful, strip_compile_prefix
from runtime.checkpoint.tensors import list_parts
from runtime.integrations.deepspeed import take_partition

_SAMPLED_VALUES = 64


def list_tensors(model: Any) -> dict[str, Any]:
    """Return the parameters, and the buffers that Trainer would save, by their names."""
    parameters: dict[Any, str] = {}
    buffers: dict[Any, str] = {}
    # Collect everything in one walk over the modules, since each walk takes milliseconds. A tied
    # tensor keeps its first name.
    for path, module in model.named_modules():
        # Reshard first. After an evaluation, an FSDP2 module holds gathered copies of its
        # parameters in place of the shards.
        if fsdp_groups.list_groups(module):
            module.reshard()
        prefix = f"{path}." if path else ""
        for name, parameter in module._parameters.items():
            parameters.setdefault(parameter, prefix + name)
        for name, buffer in module._buffers.items():
            if name not in module._non_persistent_buffers_set:
                buffers.setdefault(buffer, prefix + name)

    # Keep only the buffers that are in the state dict, since a hook may leave some out.
    if buffers:
        saved_ids = {id(entry) for entry in model.state_dict(keep_vars=True).values()}
        buffers = {buffer: name for buffer, name in buffers.items() if id(buffer) in saved_ids}
    names = parameters | buffers
    # A module registers an absent bias or buffer as None.
    return {_strip_wrapper_names(name): each for each, name in names.items() if each is not None}


def select_base_weights(model: Any, tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Return the frozen parameters below the adapters of a peft model. Other models have none."""
    adapters = getattr(find_stateful(model), "peft_config", None)
    if not adapters:
        return {}
    # Spare the parameters of a frozen adapter, such as a moving average. peft keeps an adapter's
    # parameters in dicts of modules, under the adapter's name.
    return {
        name: tensor
        for name, tensor in tensors.items()
        if is_torch_instance(tensor, "Parameter")
        and not tensor.requires_grad
        and adapters.keys().isdisjoint(name.split("."))
    }


def take_fingerprints(tensors: Mapping[str, Any]) -> dict[str, int]:
    """Return the fingerprint of this rank's part of each tensor."""
    return {name: _take_fingerprint(tensor) for name, tensor in tensors.items()}


def find_changed(tensors: Mapping[str, Any], fingerprints: Mapping[str, int]) -> set[str]:
    """Return the names among `fingerprints` whose tensors now have another one."""
    return {name for name, old in fingerprints.items() if _take_fingerprint(tensors[name]) != old}


def _take_fingerprint(tensor: Any) -> int:
    local = take_partition(tensor).detach()
    if is_sharded(local):
        local = local.to_local()
    if local.is_meta:  # It is offloaded, and has no values here.
        return 0
    quantized = list_parts(local)
    if quantized is not None:
        parts, _ = quantized
        return sum(take_fingerprints(parts).values())

    values = unwrap_subclasses(local).flatten()
    stride = max(len(values) // _SAMPLED_VALUES, 1)
    # Align the sample so that it includes the last value. The last rows of an embedding may belong
    # to added tokens, which are initialized at random.
    first = (len(values) - 1) % stride
    return zlib.crc32(repr(values[first::stride].tolist()).encode())


def _strip_wrapper_names(name: str) -> str:
    """Return the name that a tensor has without `torch.compile` and activation checkpointing."""
    return strip_compile_prefix(name).replace("_checkpoint_wrapped_module.", "")
