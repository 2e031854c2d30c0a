"""Note with a step what its modules know about their tensors, for exports and restores.

Each rank has a blob of its own for that, since pipeline stages have different modules. Its format
is in docs/contributing/checkpoint-format.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from runtime.base.logs import advisory
from runtime.base.tensors import module_facts
from runtime.base.tensors.local_shards import identify_memory, is_torch_instance
from runtime.base.tensors.module_facts import Submodule
from runtime.base.tensors.tensor_names import strip_wrapper_names
from runtime.checkpoint.format.index import MODULES, Path, format_path
from runtime.checkpoint.live_modules import ModuleFinder

if TYPE_CHECKING:
    from runtime.checkpoint.format.saved import SavedStep

_SAMPLED_VALUES = 32
_LARGEST_VALUE = 1e38
"""This stands for NaN and infinity in a sample, since JSON has neither."""


class BufferSample(msgspec.Struct):
    """The shape of a buffer, and some of its values at even distances."""

    shape: list[int]
    values: list[float]


class ModuleNote(msgspec.Struct, omit_defaults=True):
    """What is noted of one module of a state, or of the module behind a dict of weights."""

    landmark: str
    """The key of one of its tensors, by which a restore finds the module behind a dict."""
    float32: dict[str, list[str]] = {}
    """By dtype, the keys of the tensors that it keeps in float32 when it is loaded in that one."""
    buffers: list[str] = []
    """The keys of its buffers. Code of the module may need one in float32 without saying so."""
    unsaved_buffers: dict[str, BufferSample] = {}
    """The buffers that no state dict has, by their names."""


def read_notes(step: SavedStep, rank: int) -> dict[str, ModuleNote]:
    """Read a rank's notes, by expressions such as `state['model']`. Earlier versions wrote none."""
    blob = step.ranks[rank].get(MODULES)
    if blob is None:
        return {}
    return msgspec.json.decode(step.blobs.read_whole(blob), type=dict[str, ModuleNote])


@advisory
def encode_notes(
    saved_tensors: list[tuple[Path, Any]], saved_objects: list[tuple[Path, Any]]
) -> bytes | None:
    """Return the data of the blob `MODULES`, or None if the state has no weights of a module."""
    tensors_by_parent = defaultdict[Path, dict[str, Any]](dict)
    for path, tensor in saved_tensors:
        if path and isinstance(path[-1], str):
            tensors_by_parent[path[:-1]][path[-1]] = tensor

    modules = {path: each for path, each in saved_objects if is_torch_instance(each, "Module")}
    finder = ModuleFinder()
    notes = {}
    for parent, tensors in tensors_by_parent.items():
        # The longest key is the least likely to be that of an unrelated module too.
        landmark = max(tensors, key=lambda key: (key.endswith("weight"), len(key)))
        owners = []
        if parent in modules:
            owners = [modules[parent]]
        elif "." in landmark:
            owners = finder.find_owners(landmark, tensors[landmark])
        if owners:
            notes[format_path(parent)] = _describe_module(owners, landmark, tensors)
    return msgspec.json.encode(notes) if notes else None


def _describe_module(owners: list[Any], landmark: str, tensors: Mapping[str, Any]) -> ModuleNote:
    """Describe the first of the modules to which `tensors` may belong."""
    submodules = module_facts.walk_modules(Submodule(owners[0]))
    keys_by_name = {strip_wrapper_names(key): key for key in tensors}
    note = ModuleNote(landmark)

    for dtype, names in module_facts.find_float32_names(submodules, keys_by_name).items():
        note.float32[dtype] = _add_tied_keys({keys_by_name[name] for name in names}, tensors)

    persistent_names = set()
    for module, key_prefix, name_prefix in submodules:
        for attribute, _ in module._buffers.items():
            if attribute in module._non_persistent_buffers_set:
                continue
            persistent_names.add(name_prefix + attribute)
            key = keys_by_name.get(strip_wrapper_names(key_prefix + attribute))
            if key is not None:
                note.buffers.append(key)

    # Of several modules with the same names, any may be one that is not initialized yet.
    if len(owners) == 1:
        buffers = module_facts.find_unsaved_buffers(submodules, persistent_names)
        # Many layers may share one buffer, and each sample waits for its GPU.
        last_names = {id(buffer): name for name, buffer in buffers.items()}
        note.unsaved_buffers = {name: sample_buffer(buffers[name]) for name in last_names.values()}
    return note


def _add_tied_keys(keys: set[str], tensors: Mapping[str, Any]) -> list[str]:
    """Return `keys` with those of the tensors that share their memory."""
    memories = {identify_memory(tensors[key]) for key in keys} - {None}
    return [
        key for key, each in tensors.items() if key in keys or identify_memory(each) in memories
    ]


def sample_buffer(buffer: Any) -> BufferSample:
    """Read a few values of a buffer, of any size and dtype."""
    flat = buffer.detach().flatten()
    # An even stride might meet only one column of a matrix.
    stride = len(flat) // _SAMPLED_VALUES | 1
    picked = np.real(flat[::stride][:_SAMPLED_VALUES].cpu().tolist()).astype(float)
    finite = np.nan_to_num(picked, nan=_LARGEST_VALUE).clip(-_LARGEST_VALUE, _LARGEST_VALUE)
    return BufferSample(list(buffer.shape), finite.tolist())
