"""Turn a state into blobs: an index of JSON with its plain data, and the bytes of its tensors.

Ranks write a blob once if they all have it. So what tends to be equal on all ranks is kept apart
from what tends to differ: each top-level key has its own blobs, for large tensors, for small ones
(running means, random states), and for the shards of each way of replicating them.
"""

from __future__ import annotations

import base64
import json
import os
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping, Sequence
from math import isfinite
from pathlib import PurePath
from typing import Any

import numpy as np

from runtime.base import gpu
from runtime.checkpoint.blobs import compute_stored_size
from runtime.checkpoint.index import INDEX, Path, format_path
from runtime.checkpoint.tensors import (
    LocalShard,
    identify_memory,
    is_tensor,
    is_torch_instance,
    list_parts,
    shard_of,
)
from runtime.errors import MisuseError

LARGE_BYTES = 64 << 10
_ALIGN = 64
_GROUPS = 16
"""A state with more top-level keys is one group, or the manifest would grow with ranks × tensors."""


def strip_compile_prefix(name: str) -> str:
    return name.replace("_orig_mod.", "")


def find_stateful(value: Any) -> Any:
    """The object whose `state_dict` stands for `value`, or None. DDP and `torch.compile` are left out of the names."""
    if isinstance(value, type) or not (
        hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")
    ):
        return None
    inner = {
        "DistributedDataParallel": "module",
        "DataParallel": "module",
        "OptimizedModule": "_orig_mod",
    }
    while type(value).__name__ in inner and type(value).__module__.startswith("torch."):
        value = getattr(value, inner[type(value).__name__])
    return value


def name_tensor(path: Path) -> str:
    """Return the name by which an optimizer refers to the parameter at `path`."""
    return strip_compile_prefix(format_path(path))


class Snapshot:
    """Where the bytes of `state` are to go: `blobs` has place and stored size by name, `size` is that of all.
    Nothing is copied before `copy_into`. Raises `MisuseError` for what cannot be saved."""

    def __init__(self, state: Any, prefix: str = "") -> None:
        self._sizes = Counter[str]()
        self._sources: list[tuple[str, int, Any]] = []
        """What is to be copied: blob, place in it, tensor or array."""
        self._known: dict[tuple[Any, ...], dict[str, Any]] = {}
        """The places of those, by what tells the same memory again."""
        self._prefix = prefix
        self._by_key = isinstance(state, Mapping) and len(state) <= _GROUPS
        self._replications: dict[tuple[Any, ...], int] = {}
        """Numbers the ways in which the state's DTensors are replicated."""
        self.first_part: Path | None = None
        """The path of the first tensor of which this rank has only a part."""
        self._tensors: list[tuple[Path, Any]] = []
        """The tensors outside of optimizers, among which these find their parameters."""
        self._optimizers: list[tuple[Any, dict[str, Any]]] = []
        """Each optimizer with its node."""
        try:
            self.tree = self._encode(state, ())
        except RecursionError:
            raise MisuseError("the state contains itself, or is nested too deeply") from None
        self._name_parameters()
        self._place(
            prefix + INDEX,
            np.frombuffer(json.dumps(self.tree, separators=(",", ":")).encode(), np.uint8),
        )
        self.blobs, self.size = dict[str, tuple[int, int]](), 0
        for name, size in self._sizes.items():
            self.blobs[name] = self.size, compute_stored_size(size)
            self.size = _aligned(self.size + compute_stored_size(size))
        devices = (source.device for _, _, source in self._sources if is_tensor(source))
        self.gpus = [device for device in dict.fromkeys(devices) if device.type == "cuda"]
        """The CUDA devices that hold a part of the state."""

    def copy_into(
        self, memory: memoryview, new_file: int | None = None, *, pinned: bool = False
    ) -> None:
        """Copy all bytes, and return when they have arrived.

        `new_file` is what `memory` maps, if that has no pages yet: writing to the file spares
        their faults and their zeroing. `pinned` says that CUDA has registered `memory`.
        """
        self._wait_for_offloading()
        try:
            for name, at, source in self._sources:
                start = self.blobs[name][0] + at
                end = start + source.nbytes
                if isinstance(source, np.ndarray):
                    place = np.frombuffer(memory[start:end], source.dtype)
                    np.copyto(place.reshape(source.shape), source)
                elif new_file is not None and source.nbytes >= LARGE_BYTES:
                    _write_tensor(source, new_file, start)
                else:
                    _copy_tensor(source, memory[start:end], pinned)
                # What an earlier save left in the padding would make equal blobs differ.
                memory[end : _aligned(end)] = bytes(-end % _ALIGN)
        finally:
            # Also after an error: the memory must not be freed while a GPU writes to it.
            if pinned:
                for device in self.gpus:
                    sys.modules["torch"].cuda.current_stream(device).synchronize()

    def _wait_for_offloading(self) -> None:
        """Wait for the current stream if it may still write to host tensors of the state.

        `non_blocking=True` only queues a copy into a pinned tensor, and the host reads it at once.
        """
        if not gpu.is_cuda_started():
            return
        tensors = (source for _, _, source in self._sources if is_tensor(source))
        if any(tensor.is_cpu and tensor.is_pinned() for tensor in tensors):
            for device in self.gpus or [gpu.get_selected()]:
                sys.modules["torch"].cuda.current_stream(device).synchronize()

    def _encode(self, value: Any, path: Path) -> Any:
        if isinstance(value, np.ndarray | np.generic) and not isinstance(value, str):
            return self._array(value, path, "array" if isinstance(value, np.ndarray) else "scalar")
        if (
            value is None
            or isinstance(value, int | str)
            or (isinstance(value, float) and isfinite(value))
        ):
            return value
        if is_tensor(value) or isinstance(value, LocalShard):
            return self._tensor(value, path)
        if isinstance(value, bytes | bytearray):
            if len(value) < LARGE_BYTES:
                return {"base64": base64.b64encode(value).decode()}
            return self._array(np.frombuffer(value, np.uint8), path, "bytes")
        if (owner := find_stateful(value)) is not None:
            return self._object(owner, path)
        if isinstance(value, Mapping):
            pairs = [
                [self._key(key, path), self._encode(item, (*path, key))]
                for key, item in value.items()
            ]
            return {_dict_kind(value): pairs} | _versions(value)
        if isinstance(value, set | frozenset):
            return {"set": sorted((self._key(item, path) for item in value), key=repr)}
        if isinstance(value, Sequence):
            items = [self._encode(item, (*path, n)) for n, item in enumerate(value)]
            if isinstance(value, deque):
                return {"deque": items, "maxlen": value.maxlen}
            return {"tuple": items} if isinstance(value, tuple) else items
        return _as_text(value, path)

    def _object(self, owner: Any, path: Path) -> Any:
        own = owner.state_dict()
        if is_torch_instance(owner, "Module"):
            entries = OrderedDict((strip_compile_prefix(name), item) for name, item in own.items())
            return self._encode(entries, path) | _versions(own)
        if not (is_torch_instance(owner, "Optimizer") and isinstance(own, Mapping)):
            return self._encode(own, path)

        known_count = len(self._tensors)
        node = self._encode(own, path)
        for inner_path, tensor in self._tensors[known_count:]:
            if list_parts(tensor) is not None:
                raise MisuseError(
                    f"{format_path(inner_path)} is a {type(tensor).__name__}, which a new optimizer "
                    "could not get back without pickle: save its dequantized form"
                )
        del self._tensors[known_count:]
        self._optimizers.append((owner, node))
        return node

    def _name_parameters(self) -> None:
        """Tell each optimizer's node where its parameters lie in the state."""
        if not self._optimizers:
            return
        paths: dict[Any, Path] = {}
        for path, tensor in self._tensors:
            paths.setdefault(identify_memory(tensor), path)
        paths.pop(None, None)

        def find_name(parameter: Any) -> str | None:
            path = paths.get(identify_memory(parameter))
            return None if path is None else name_tensor(path)

        for optimizer, node in self._optimizers:
            groups = getattr(optimizer, "param_groups", [])
            names = [list(map(find_name, group["params"])) for group in groups]
            if any(map(any, names)):
                node["parameters"] = names

    def _tensor(self, value: Any, path: Path) -> dict[str, Any]:
        if isinstance(value, LocalShard):
            shard = value
        else:
            self._tensors.append((path, value))
            if (found := list_parts(value)) is not None:
                parts, context = found
                node: dict[str, Any] = self._encode(parts, path)
                return node | {"subclass": type(value).__name__, "context": context}
            shard = shard_of(value, path)
        return self._leaf("tensor", str(shard.local.dtype).removeprefix("torch."), shard, path)

    def _key(self, key: Any, path: Path) -> Any:
        if type(key) in (str, int):
            return key
        if isinstance(key, tuple):
            return {"tuple": [self._key(part, path) for part in key]}
        if is_tensor(key) or find_stateful(key) is not None:
            raise MisuseError(
                f"{format_path(path)} has a {type(key).__name__} as a key: use its name"
            )
        return self._encode(key.item() if isinstance(key, np.generic) else key, path)

    def _array(self, value: Any, path: Path, kind: str) -> dict[str, Any]:
        if value.dtype.kind in "OVT" or hasattr(value, "mask"):
            raise MisuseError(
                f"{format_path(path)} is an array of objects, records or masked values: save tolist(), or its fields"
            )
        value = np.asarray(value)
        return self._leaf(kind, value.dtype.str, LocalShard.whole(value), path)

    def _leaf(self, kind: str, dtype: str, shard: LocalShard, path: Path) -> dict[str, Any]:
        is_whole = list(shard.local.shape) == shard.shape
        if not is_whole and self.first_part is None and 0 not in shard.shape:
            self.first_part = path

        chunks = []
        for box, view in shard.list_views():
            same: tuple[Any, ...] = (id(view),)
            if kind == "tensor":  # tied weights are stored once
                layout = (view.shape, view.stride(), view.is_conj(), view.is_neg())
                same = (view.device, view.data_ptr(), dtype, *layout)
            if same not in self._known:
                self._known[same] = self._place(self._choose_blob(shard, is_whole, path), view)
            place = self._known[same]
            chunks.append({**place, "offset": list(box.offset), "shape": list(box.shape)})

        leaf = {"dtype": dtype, "shape": shard.shape, "chunks": chunks}
        if shard.mesh is not None:
            leaf |= {"mesh": shard.mesh, "split": list(shard.split)}
        return {kind: leaf}

    def _choose_blob(self, shard: LocalShard, is_whole: bool, path: Path) -> str:
        """Name a blob for the tensors that tend to be equal on the same ranks as this one."""
        if shard.mesh is None and is_whole:
            sort = "large" if shard.local.nbytes >= LARGE_BYTES else "small"
        else:
            replication = (shard.mesh, *(dim is None for dim in shard.split))
            number = self._replications.setdefault(replication, len(self._replications))
            sort = f"shards {number}"
        group = ascii(path[0]) if self._by_key else ""
        return f"{self._prefix}{group} {sort}".strip()

    def _place(self, name: str, source: Any) -> dict[str, Any]:
        at = _aligned(self._sizes[name])
        self._sizes[name] = at + source.nbytes
        self._sources.append((name, at, source))
        return {"blob": name, "at": at}


def _write_tensor(tensor: Any, file: int, start: int) -> None:
    dense = tensor.cpu().resolve_conj().resolve_neg().contiguous().view(-1)
    data = memoryview(dense.view(sys.modules["torch"].uint8).numpy())
    written = 0
    while written < len(data):
        written += os.pwrite(file, data[written:], start + written)


def _copy_tensor(tensor: Any, memory: memoryview, pinned: bool) -> None:
    """Copy a tensor, or queue its copy from a GPU to pinned memory on the current stream.

    torch makes a strided tensor contiguous on its GPU first, and the next one reuses that memory.
    """
    place = sys.modules["torch"].frombuffer(memory, dtype=tensor.dtype).view(tensor.shape)
    # torch applies a lazy conjugation or negation on the host, without waiting for the copy.
    is_lazy = tensor.is_conj() or tensor.is_neg()
    place.copy_(tensor, non_blocking=pinned and tensor.is_cuda and not is_lazy)


def _dict_kind(value: Mapping[Any, Any]) -> str:
    if isinstance(value, Counter):
        return "counter"
    return "ordered" if isinstance(value, OrderedDict) else "dict"


def _versions(state: Any) -> dict[str, Any]:
    """Of a module's state dict: by prefix, what its submodules need to convert an older state."""
    found = getattr(state, "_metadata", {}) if isinstance(state, OrderedDict) else {}
    return (
        {"versions": {strip_compile_prefix(f"{name}."): about for name, about in found.items()}}
        if found
        else {}
    )


def _as_text(value: Any, path: Path) -> dict[str, str]:
    kind = type(value)
    if isinstance(value, PurePath):
        return {"path": str(value)}
    if kind in (float, complex) or (
        kind.__module__ == "torch" and kind.__name__ in ("dtype", "device")
    ):
        return {kind.__name__: str(value).removeprefix("torch.")}
    raise MisuseError(
        f"{format_path(path)} is a {kind.__name__}, and checkpoints hold no pickle. Make it plain data (vars(), "
        "dataclasses.asdict(), str()), or give its class state_dict() and load_state_dict()"
    )


def _aligned(size: int) -> int:
    return size + -size % _ALIGN
