"""Reads a saved state back, for any number of ranks.

A rank goes by its own index, or by rank 0's if it did not exist then. Where that lacks a part of a tensor, the indexes of
other ranks are read, the likely ones first. All names and shapes are compared before the first byte is changed.
"""

from __future__ import annotations

import base64
import json
import logging
import pathlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from math import prod
from typing import Any

import numpy as np

from runtime.checkpoint import objects
from runtime.checkpoint.blobs import SPAN, Blobs, Wanted
from runtime.checkpoint.devices import DeviceMemory, LoadPlan, Shown, can_be_filled
from runtime.checkpoint.objects import Like, is_sharded
from runtime.checkpoint.snapshot import (
    INDEX,
    Path,
    Shard,
    is_a,
    is_tensor,
    shard_of,
    stateful,
    where,
)
from runtime.checkpoint.store import Store
from runtime.control.messages import listed
from runtime.errors import CheckpointError

log = logging.getLogger(__name__)

DICTS: dict[str, Any] = {"dict": dict, "ordered": OrderedDict, "counter": Counter}
_ARRAYS = ("array", "scalar", "bytes")
_FROM_TEXT: dict[str, Callable[[str], Any]] = {
    "base64": base64.b64decode,
    "float": float,
    "complex": complex,
    "path": pathlib.Path,
    "dtype": lambda name: getattr(import_module("torch"), name),
    "device": lambda name: import_module("torch").device(name),
}

Finish = Callable[[], Any]
"""Gives a value, once the bytes that it wants have been fetched."""


def opened(node: Any) -> tuple[str, Any]:
    """Kind and content of a node of an index. The content of a container is its children by key or position."""
    if not isinstance(node, dict):
        return ("list", dict(enumerate(node))) if isinstance(node, list) else ("", node)
    kind, content = next(iter(node.items()))
    if kind in DICTS:
        return kind, {_plain(key): item for key, item in content}
    return kind, dict(enumerate(content)) if kind in ("tuple", "set", "deque") else content


def _plain(node: Any) -> Any:
    kind, content = opened(node)
    if kind in ("tuple", "set"):
        return (tuple if kind == "tuple" else frozenset)(map(_plain, content.values()))
    return _FROM_TEXT[kind](content) if kind else content


def _tensors(node: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    kind, content = opened(node)
    if kind == "tensor":
        yield path, content
    elif kind in (*DICTS, "list", "tuple", "deque"):
        for key, item in content.items():
            yield from _tensors(item, (*path, key))


class Restoring:
    """One step, as rank `rank` of `world` reads it. Raises `CheckpointError`, and `OSError` for what the store says."""

    def __init__(self, store: Store, manifest: Mapping[str, Any], rank: int, world: int) -> None:
        self._blobs, self._ranks, self._world = Blobs(store, manifest), manifest["ranks"], world
        self._step, self._path = manifest["step"], store.path
        count = len(self._ranks)
        self._own = rank if rank < count else 0
        self._others = sorted(
            set(range(count)) - {self._own},
            key=lambda n: abs((n + 0.5) / count - (rank + 0.5) / world),
        )
        """The other ranks that saved; first those whose shards lay where this rank's lie."""
        self._indexes: dict[str, dict[Path, Any]] = {}
        self._wanted: list[Wanted] = []
        self._used: dict[str, Path] = {}
        """By name, the blobs that are read, each with the path of one tensor in it."""
        self._filled: dict[Any, tuple[Path, Any]] = {}
        """By a target's memory, the path and the saved tensor that go into it."""
        self._device_memory = DeviceMemory()
        self._has_shards = False
        self._made_whole: Path = ()
        """Of a sharded tensor that had no target."""
        self.tree = json.loads(self._blobs.whole(self._ranks[self._own][INDEX]))

    def into(self, target: Any) -> Any:
        """See `CheckpointManager.restore`."""
        kind, saved = opened(self.tree)
        if kind in DICTS and isinstance(target, Mapping) and target and stateful(target) is None:
            self._refuse_missing([key for key in target if key not in saved], saved, ())
            finish = self._dict(
                kind, {key: saved[key] for key in target}, target, (), Shown(target)
            )
        else:
            finish = self.plan(self.tree, target, (), Shown(target))
        self.fetch()
        return finish()

    def fetch(self) -> None:
        """Read all that was planned."""
        self._blobs.fetch(self._wanted)
        if self._has_shards and self._made_whole:
            log.warning(
                f"{where(self._made_whole)} was sharded, and is a whole plain tensor now; for an optimizer, pass the object"
            )
        if self._world != len(self._ranks):
            self._warn_of_sharding_by_hand()

    def _warn_of_sharding_by_hand(self) -> None:
        """On another number of ranks, what the ranks held apart as plain tensors is lost."""
        if more := self._index(-1).keys() - self._index(self._own).keys():
            log.warning(
                f"step {self._step}: only rank {self._own}'s entries are read; others have also {min(map(where, more))}"
            )
        for name, path in self._used.items():
            if name.endswith("large") and len({blobs.get(name) for blobs in self._ranks}) > 1:
                log.warning(
                    f"step {self._step}: plain tensors in {where(path[:1])} differ between the {len(self._ranks)} ranks "
                    f"that saved them. These are rank {self._own}'s: only DTensors are put together"
                )

    def plan(self, node: Any, target: Any, path: Path, shown: Shown) -> Finish:
        """Note what is to be read for a node.

        It goes into `target` where that has a place for it. Other tensors go to the device of the
        one that `shown` has in their place, or else stay on the CPU.
        """
        kind, content = opened(node)
        if (owner := stateful(target)) is not None:
            return self._object(node, owner, target, path)
        if kind == "deque":
            items = self._list("list", content, (), path, shown)
            into = target if isinstance(target, deque) else deque(maxlen=node["maxlen"])
            return partial(_refill, into, items)
        if kind == "tensor":
            return self._tensor(content, target, path, shown)
        if kind in _ARRAYS:
            return self._array(kind, content, target, path)
        is_list = kind in ("list", "tuple")
        fits = (
            isinstance(target, list | tuple)
            if is_list
            else kind in DICTS and isinstance(target, Mapping)
        )
        if not fits and _holds_weights(target):
            raise self._mismatch(
                f"{where(path)} was saved as {kind or type(content).__name__}, but is a {type(target).__name__} here"
            )
        if kind in DICTS:
            if "versions" in node and not isinstance(target, Mapping):
                target = OrderedDict()
                target._metadata = {
                    name.removesuffix("."): about for name, about in node["versions"].items()
                }
            return self._dict(kind, content, target, path, shown)
        if is_list:
            return self._list(kind, content, target if fits else (), path, shown)
        value = set(_plain(node)) if kind == "set" else _plain(node)
        return lambda: value

    def _object(self, node: Any, owner: Any, target: Any, path: Path) -> Finish:
        kind, saved = opened(node)
        try:
            if is_a(owner, "Module") and kind in DICTS:
                way = objects.of_module(owner, saved, node.get("versions", {}))
            elif is_a(owner, "Optimizer") and kind in DICTS and "param_groups" in saved:
                groups = [opened(group)[1] for group in saved["param_groups"]]
                way = objects.of_optimizer(owner, groups, list(opened(saved.get("state", []))[1]))
            else:
                way = objects.of_other(owner)
        except LookupError as error:
            raise self._mismatch(f"{where(path)} {error}") from error
        loading = LoadPlan(self._device_memory)
        state = self.plan(node, way.template, path, Shown(way.shown, loading))
        pending = [partial(loading.run, lambda: way.load(state()))]

        def finish() -> Any:
            # The call is dropped once it is made, since it holds the object's old tensors.
            if pending:
                pending.pop()()
            return target

        return finish

    def _dict(
        self, kind: str, saved: dict[Any, Any], target: Any, path: Path, shown: Shown
    ) -> Finish:
        own = (
            target
            if isinstance(target, Mapping)
            else dict.fromkeys(saved, target if isinstance(target, Like) else None)
        )
        saved = objects.numbered_as(own, saved)
        self._refuse_missing(
            [key for key in own if key not in saved and _holds_weights(own[key])], saved, path
        )
        parts = {
            key: self.plan(item, own.get(key), (*path, key), shown.at(key))
            for key, item in saved.items()
        }

        def finish() -> Any:
            values = {key: part() for key, part in parts.items()}
            into = target if isinstance(target, MutableMapping) else DICTS[kind]()
            for key, value in values.items():
                into[key] = value
            return into

        return finish

    def _list(
        self, kind: str, saved: dict[int, Any], target: Any, path: Path, shown: Shown
    ) -> Finish:
        own = {} if isinstance(target, Like) else dict(enumerate(target))
        parts = self._dict("dict", saved, own, path, shown)

        def finish() -> Any:
            into = target if isinstance(target, list) else []
            into[:] = list(parts().values())[: len(saved)]
            return tuple(into) if kind == "tuple" else into

        return finish

    def _array(self, kind: str, leaf: Mapping[str, Any], target: Any, path: Path) -> Finish:
        self._refuse_other_tensor(kind, leaf, target, path)
        shape = leaf["shape"]
        usable = kind == "array" and isinstance(target, np.ndarray) and target.flags.writeable
        if usable and list(target.shape) == shape and target.dtype.kind in "biufc":
            into = target
        else:
            into = np.empty(shape, leaf["dtype"])
        self.fill(Shard(into, [0] * into.ndim, shape), leaf, path)
        return lambda: into[()] if kind == "scalar" else into.tobytes() if kind == "bytes" else into

    def _tensor(self, leaf: Mapping[str, Any], target: Any, path: Path, shown: Shown) -> Finish:
        if is_tensor(target):
            return self._tensor_in_place(leaf, target, path)
        dtype = _FROM_TEXT["dtype"](leaf["dtype"])
        if isinstance(target, Like):
            return self._optimizer_tensor(leaf, dtype, target, path, shown)
        if target is None and any(chunk["shape"] != leaf["shape"] for chunk in leaf["chunks"]):
            self._made_whole = path
        return self._tensor_by_host(leaf, dtype, path, shown)

    def _optimizer_tensor(
        self, leaf: Mapping[str, Any], dtype: Any, like: Like, path: Path, shown: Shown
    ) -> Finish:
        """Plan a tensor of a parameter's state. The optimizer moves what stays on the CPU here."""
        import torch

        parameter = like.parameter
        if path[-1] in like.same_shape:
            self._refuse_other_tensor("tensor", leaf, parameter, path)
            if like.is_cast and parameter.is_floating_point():
                # Or torch would convert all moments while it holds them in the saved dtype too.
                dtype = parameter.dtype
        exists = is_sharded(shown.value) and shown.is_like(leaf["shape"], dtype)
        if is_sharded(parameter) and list(parameter.shape) == leaf["shape"] and not exists:
            made = torch.empty_like(parameter, dtype=dtype, requires_grad=False)
            return self._tensor_in_place(leaf, made, path)
        return self._tensor_by_host(leaf, dtype, path, shown)

    def _tensor_in_place(self, leaf: Mapping[str, Any], target: Any, path: Path) -> Finish:
        shard = shard_of(target, path)
        self._refuse_other_tensor("tensor", leaf, target, path)
        self._has_shards |= is_sharded(target)
        self._device_memory.claim(shard.local, leaf)
        if not self._is_filled(shard.local, leaf, path):
            self.fill(shard, leaf, path)
        return lambda: target

    def _tensor_by_host(
        self, leaf: Mapping[str, Any], dtype: Any, path: Path, shown: Shown
    ) -> Finish:
        """Plan a tensor that is read into new host memory, and then goes where `shown` is."""
        import torch

        shape = leaf["shape"]
        if shown.loading and shown.is_like(shape, dtype) and can_be_filled(shown.value):
            own = shard_of(shown.value, path)
            host = torch.empty(own.local.shape, dtype=dtype, device="cpu")
            self._has_shards |= is_sharded(shown.value)
            self.fill(own._replace(local=host), leaf, path)
            return shown.loading.expect(host, shown.value, leaf).give
        host = torch.empty(shape, dtype=dtype, device="cpu")
        self.fill(shard_of(host, path), leaf, path)
        device = shown.value.device if shown.is_on_device() else host.device
        return partial(host.to, device)

    def _refuse_other_tensor(
        self, kind: str, leaf: Mapping[str, Any], target: Any, path: Path
    ) -> None:
        if is_tensor(target) and (kind, leaf["shape"]) != ("tensor", list(target.shape)):
            raise self._mismatch(
                f"{where(path)} was saved as {kind} of shape {leaf['shape']}, "
                f"but is a tensor of shape {list(target.shape)} here"
            )

    def _is_filled(self, local: Any, leaf: Mapping[str, Any], path: Path) -> bool:
        """Whether it is tied to a tensor that is read already."""
        first, source = self._filled.setdefault(
            (local.device, local.data_ptr(), local.shape, local.stride()), (path, leaf)
        )
        if local.numel() and source != leaf and first[:1] != path[:1] and len(path) > 1:
            raise self._mismatch(
                f"{where(first)} and {where(path)} were saved apart, but share their memory here: clone() one"
            )
        return first != path

    def fill(self, shard: Shard, leaf: Mapping[str, Any], path: Path) -> None:
        """Note the ranges that make up a box of a tensor."""
        missing, seen, chunks = prod(shard.local.shape), set(), self._chunks(leaf, path)
        while missing > 0:
            rank, chunk = next(chunks, (0, None))
            if chunk is None:
                raise self._mismatch(f"{where(path)} was sharded over ranks that did not save it")
            if (offset := tuple(chunk["offset"])) not in seen:  # replicas have the same box
                seen.add(offset)
                self._used[chunk["blob"]] = path
                missing -= self._want(self._ranks[rank][chunk["blob"]], chunk, leaf["dtype"], shard)

    def _chunks(self, leaf: Mapping[str, Any], path: Path) -> Iterator[tuple[int, Any]]:
        yield from ((self._own, chunk) for chunk in leaf["chunks"])
        for rank in self._others:
            other = self._index(rank).get(path)
            if other and (other["dtype"], other["shape"]) == (leaf["dtype"], leaf["shape"]):
                yield from ((rank, chunk) for chunk in other["chunks"])

    def _index(self, rank: int) -> dict[Path, Any]:
        if (index := self._ranks[rank][INDEX]) not in self._indexes:
            self._indexes[index] = dict(_tensors(json.loads(self._blobs.whole(index)), ()))
        return self._indexes[index]

    def _want(self, blob: str, chunk: Mapping[str, Any], dtype: Any, shard: Shard) -> int:
        """Note the rows of a chunk that reach into a shard. Gives how many elements they have in common."""
        into = shard.local if chunk["shape"] else shard.local[None]
        shape, theirs, ours = chunk["shape"] or [1], [], []
        for at, size, own_at, own_size in zip(
            chunk["offset"] or [0], shape, shard.offset or [0], into.shape, strict=True
        ):
            low, high = max(at, own_at), min(at + size, own_at + own_size)
            if low >= high:
                return 0
            theirs.append(slice(low - at, high - at))
            ours.append(slice(low - own_at, high - own_at))
        into = into[tuple(ours)]
        dtype = np.dtype(dtype) if isinstance(into, np.ndarray) else _FROM_TEXT["dtype"](dtype)
        row = prod(shape[1:]) * dtype.itemsize
        count = max(1, SPAN // row)
        for first in range(0, len(into), count):
            rows = into[first : first + count]
            start = chunk["at"] + (theirs[0].start + first) * row
            self._wanted.append(
                Wanted(
                    blob,
                    start,
                    start + len(rows) * row,
                    partial(_copy, rows, dtype, shape[1:], theirs[1:]),
                )
            )
        return int(prod(into.shape))

    def _refuse_missing(self, keys: list[Any], saved: Mapping[Any, Any], path: Path) -> None:
        if keys:
            raise self._mismatch(
                f"{where(path)} was saved without {listed(list(map(repr, keys)), 5)}; it has {listed(list(map(repr, saved)), 8)}"
            )

    def _mismatch(self, what: str) -> CheckpointError:
        return CheckpointError(
            f"step {self._step} in {self._path} does not fit: {what}", self._step
        )


def _copy(into: Any, dtype: Any, row: list[int], columns: list[slice], data: memoryview) -> None:
    if isinstance(into, np.ndarray):
        into[...] = np.frombuffer(data, dtype).reshape(into.shape)
    else:
        torch = import_module("torch")
        with torch.inference_mode() if into.is_inference() else nullcontext():
            into.copy_(torch.frombuffer(data, dtype=dtype).view(-1, *row)[:, *columns])


def _holds_weights(value: Any) -> bool:
    """Whether the caller would be misled if this stayed as it is."""
    if isinstance(value, Mapping | list | tuple) and not isinstance(value, Like):
        return any(map(_holds_weights, value.values() if isinstance(value, Mapping) else value))
    return is_tensor(value) or isinstance(value, np.ndarray) or stateful(value) is not None


def _refill(into: deque[Any], items: Finish) -> deque[Any]:
    # The old items leave the GPU before the new ones arrive.
    into.clear()
    into.extend(items())
    return into
