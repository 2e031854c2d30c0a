"""Make the shards of an FSDP2 model the only form of its parameters, and refuse FSDP1.

After a forward, FSDP2 may keep the gathered parameters, and the next forward then uses them without
looking at the shards. By default the root module does so. torch has no public way to see that, so
this file reads private attributes. Where one is missing, the weights are refused, since the model
could go on with its old ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from runtime.base.tensors import fsdp_groups
from runtime.base.tensors.local_shards import find_storage, is_torch_instance
from runtime.errors import MisuseError

_FSDP1_ADVICE = (
    "which flattens its parameters, so they cannot be sent as slices: use FSDP2 (fully_shard), or "
    "publish the full state_dict() and receive with WeightReceiver(load=...)"
)


def reshard_modules(modules: Iterable[torch.nn.Module]) -> None:
    """Free the gathered parameters of those modules that FSDP2 shards. Refuse those of FSDP1."""
    for module in modules:
        if is_torch_instance(module, "FullyShardedDataParallel"):
            raise MisuseError(f"the model is wrapped by FullyShardedDataParallel, {_FSDP1_ADVICE}")
        for group in fsdp_groups.list_groups(module):
            _reshard_group(group)


def refuse_flattened(values: Mapping[str, Any]) -> None:
    """Raise `MisuseError` for a parameter that is a part of a flat parameter of FSDP1."""
    for name, value in values.items():
        if getattr(value, "_fsdp_flattened", False):
            raise MisuseError(f"{name!r} belongs to FullyShardedDataParallel, {_FSDP1_ADVICE}")


def reshard_owners(values: Mapping[str, Any]) -> None:
    """Free the gathered form of each FSDP2 parameter whose shard is among `values`.

    Raises `MisuseError` if a value is such a gathered form, since a write to that would be lost.
    """
    groups = list(fsdp_groups.iter_all_groups())
    if not groups:
        return

    names_by_storage = {}
    for name, value in values.items():
        for part in value if isinstance(value, list | tuple) else [value]:
            # A `TensorShard` has its tensor in `local`.
            names_by_storage[find_storage(getattr(part, "local", part))] = name
    names_by_storage.pop(None, None)

    for group in groups:
        for parameter in group.fsdp_params:
            gathered = find_storage(fsdp_groups.get_gathered_form(parameter))
            if gathered in names_by_storage:
                name = names_by_storage[gathered]
                raise MisuseError(
                    f"{name!r} is the gathered form of an FSDP2 parameter, which the next "
                    "all-gather overwrites: pass the module, or its state_dict()"
                )
        shards = [parameter.sharded_param for parameter in group.fsdp_params]
        if any(find_storage(shard) in names_by_storage for shard in shards):
            _reshard_group(group)


def _reshard_group(group: Any) -> None:
    # First finish any prefetched all-gather, since its result has the old values too.
    group.wait_for_unshard()
    group.reshard()
