"""Plan how tensors and arrays are filled, check the plan, and then read their bytes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from runtime.checkpoint import aliases, optimizers
from runtime.checkpoint.blobs import BlobRange
from runtime.checkpoint.conversion import Conversion
from runtime.checkpoint.coverage import TensorChunk
from runtime.checkpoint.devices import DeviceMemory, LiveValue, can_be_filled
from runtime.checkpoint.index import Leaf, MisfitError, Path, format_path
from runtime.checkpoint.optimizers import ParameterTarget
from runtime.checkpoint.reading import list_shard_ranges
from runtime.checkpoint.saved import SavedStep
from runtime.checkpoint.sources import ChunkChooser
from runtime.checkpoint.tensors import LocalShard, is_sharded, is_tensor, shard_of

log = logging.getLogger(__name__)

Finish = Callable[[], Any]
"""Gives a value, once the bytes that it wants have been fetched."""

_NUMBERS = "biufc"
"""numpy's kinds of dtypes that convert into each other."""


class _Fill(NamedTuple):
    """The pieces that go into one shard. `dtype` is the saved one."""

    path: Path
    shard: LocalShard
    pieces: Sequence[TensorChunk]
    dtype: Any


class TensorFiller:
    """The tensors and arrays of one restore. Nothing is changed before `fetch`.

    Raises `MisfitError`.
    """

    def __init__(self, step: SavedStep, sources: ChunkChooser) -> None:
        self.device_memory = DeviceMemory()
        self._step = step
        self._sources = sources
        self._into_new: list[_Fill] = []
        self._in_place: dict[tuple[aliases.MemoryLayout, Any, tuple[TensorChunk, ...]], _Fill] = {}
        """The fills of the program's own memory. Tied weights have one key."""
        self._has_shards = False
        self._made_whole: Path = ()
        """The path of a sharded tensor that had no target."""
        self._warnings: dict[str, str] = {}
        """By kind, the first warning."""

    def plan_array(self, kind: str, leaf: Leaf, target: Any, path: Path) -> Finish:
        """Plan an array, a scalar of numpy, or long bytes."""
        refuse_other_tensor(kind, leaf, target, path)
        dtype = np.dtype(leaf["dtype"])
        is_array = kind == "array" and isinstance(target, np.ndarray)
        if is_array and _can_hold(target, leaf["shape"], dtype):
            self.fill_in_place(LocalShard.whole(target), leaf, path)
            return lambda: target

        made = np.empty(leaf["shape"], dtype)
        self._into_new.append(self._choose(LocalShard.whole(made), leaf, path))
        if kind == "scalar":
            return lambda: made[()]
        if kind == "bytes":
            return made.tobytes
        return lambda: made

    def plan_tensor(self, leaf: Leaf, target: Any, path: Path, shown: LiveValue) -> Finish:
        """Plan a tensor. Without a target it goes to the device of the one that is `shown`."""
        if is_tensor(target):
            shard = shard_of(target, path)
            refuse_other_tensor("tensor", leaf, target, path)
            self.device_memory.claim(shard.local, leaf)
            self.fill_in_place(shard, leaf, path)
            return lambda: target
        if isinstance(target, ParameterTarget):
            return self._plan_optimizer_tensor(leaf, target, path, shown)

        chunks = leaf["chunks"]
        if target is None and ("mesh" in leaf or any(c["shape"] != leaf["shape"] for c in chunks)):
            self._made_whole = path
        return self._plan_by_host(leaf, _get_torch_dtype(leaf), path, shown)

    def fill_in_place(self, shard: LocalShard, leaf: Leaf, path: Path) -> None:
        """Plan to fill memory that the program has."""
        fill = self._choose(shard, leaf, path)
        if not fill.pieces:
            return
        view = aliases.MemoryLayout.of(shard.local)
        if view.is_expanded():
            raise MisfitError(f"the elements of {format_path(path)} share their memory: clone() it")
        self._in_place.setdefault((view, shard.local.dtype, tuple(fill.pieces)), fill)

    def warn_later(self, kind: str, warning: str) -> None:
        """Log a warning if the restore succeeds, unless there is one of its kind already."""
        self._warnings.setdefault(kind, warning)

    def fetch(self) -> None:
        """Check what can only be told from the saved values, and then read all that was planned."""
        fills = [*self._in_place.values(), *self._into_new]
        self._check_conversions(fills)
        self._check_shared_memory()
        self._read(fills)

        if self._has_shards and self._made_whole:
            self.warn_later(
                "whole",
                f"{format_path(self._made_whole)} was sharded, and is a whole plain tensor now; "
                "for an optimizer, pass the object",
            )
        for warning in [*self._warnings.values(), *self._sources.list_warnings()]:
            log.warning("step %d: %s", self._step.number, warning)

    def _plan_optimizer_tensor(
        self, leaf: Leaf, like: ParameterTarget, path: Path, shown: LiveValue
    ) -> Finish:
        """Plan a tensor of a parameter's state. The optimizer moves what stays on the CPU here."""
        parameter = like.parameter
        dtype = _get_torch_dtype(leaf)
        if path[-1] in like.same_shape:
            refuse_other_tensor("tensor", leaf, parameter, path)
            if like.is_cast and parameter.is_floating_point():
                # Or torch would convert all moments while it holds them in the saved dtype too.
                dtype = parameter.dtype
        elif like.is_cast and parameter.is_floating_point() and path[-1] != "step":
            self._warn_of_cast(dtype, parameter.dtype, path)

        made = None
        if is_sharded(shown.value) and list(shown.value.shape) == leaf["shape"]:
            if not shown.is_like(leaf["shape"], dtype):
                made = optimizers.make_like(shown.value, dtype)
        elif is_sharded(parameter) and list(parameter.shape) == leaf["shape"]:
            made = optimizers.make_like(parameter, dtype)
        elif is_sharded(parameter):
            split_dims = self._sources.list_split_dims(leaf, path)
            if split_dims is not None:
                made = optimizers.make_beside(parameter, leaf["shape"], dtype, split_dims)
        if made is None:
            return self._plan_by_host(leaf, dtype, path, shown, like)

        shard = shard_of(made, path)
        self.device_memory.claim(shard.local, leaf)
        self._into_new.append(self._choose(shard, leaf, path, like))
        return lambda: made

    def _warn_of_cast(self, saved: Any, of_parameter: Any, path: Path) -> None:
        """Warn if an optimizer's state can lose digits when torch converts it while loading."""
        if saved == of_parameter:
            return
        conversion = Conversion(saved, of_parameter, path)
        if conversion.may_round or conversion.needs_check:
            self.warn_later(
                "cast",
                f"{conversion.description}, which can change its values: torch gives an "
                "optimizer's state the dtype of its parameter. To keep the saved dtype, give the "
                "optimizer a load_state_dict() of its own",
            )

    def _plan_by_host(
        self,
        leaf: Leaf,
        dtype: Any,
        path: Path,
        shown: LiveValue,
        like: ParameterTarget | None = None,
    ) -> Finish:
        """Plan a tensor that is read into new host memory, and then goes where `shown` is."""
        import torch

        if shown.loading and shown.is_like(leaf["shape"], dtype) and can_be_filled(shown.value):
            own = shard_of(shown.value, path)
            host = torch.empty(own.local.shape, dtype=dtype, device="cpu")
            self._into_new.append(self._choose(own._replace(local=host), leaf, path, like))
            return shown.loading.expect(host, shown.value, leaf).give

        host = torch.empty(leaf["shape"], dtype=dtype, device="cpu")
        is_new = like is None and shown.value is None
        self._into_new.append(self._choose(LocalShard.whole(host), leaf, path, like, is_new))
        device = shown.value.device if shown.is_on_device() else host.device
        return partial(host.to, device)

    def _choose(
        self,
        shard: LocalShard,
        leaf: Leaf,
        path: Path,
        like: ParameterTarget | None = None,
        is_new: bool = False,
    ) -> _Fill:
        self._has_shards |= shard.mesh is not None
        if self._sources.was_interleaved(leaf, path, shard):
            shard = shard._replace(interleaved=())
        is_array = isinstance(shard.local, np.ndarray)
        dtype = np.dtype(leaf["dtype"]) if is_array else _get_torch_dtype(leaf)
        find_ranks = like.find_ranks if like else None
        return _Fill(
            path, shard, self._sources.choose(leaf, path, shard, find_ranks, is_new), dtype
        )

    def _check_conversions(self, fills: list[_Fill]) -> None:
        """Refuse values that their new dtype cannot hold, and warn of those that it rounds."""
        wanted: list[BlobRange] = []
        for fill in fills:
            if fill.dtype == fill.shard.local.dtype:
                continue
            conversion = Conversion(fill.dtype, fill.shard.local.dtype, fill.path)
            if conversion.may_round:
                self.warn_later("rounding", f"{conversion.description}: its values are rounded")
            if conversion.needs_check:
                wanted += list_shard_ranges(fill.shard, fill.pieces, fill.dtype, conversion.check)
        if wanted:
            self._step.blobs.fetch(wanted)

    def _check_shared_memory(self) -> None:
        """Refuse targets that share memory, if their saved values differ there."""
        views = [view for view, _, _ in self._in_place]
        fills = list(self._in_place.values())
        for group in aliases.group_overlapping(views):
            trials = [_redirect_to_host(fills[position]) for position in group]
            self._read(trials)
            contents = [_get_bytes(trial.shard.local) for trial in trials]
            conflict = aliases.find_conflict([views[position] for position in group], contents)
            if conflict is not None:
                first, second = (format_path(trials[position].path) for position in conflict)
                raise MisfitError(
                    f"{first} and {second} were saved apart, with different values, but share "
                    "their memory here: untie them, or clone() one"
                )

    def _read(self, fills: list[_Fill]) -> None:
        wanted: list[BlobRange] = []
        for fill in fills:
            wanted += list_shard_ranges(fill.shard, fill.pieces, fill.dtype)
        self._step.blobs.fetch(wanted)


def refuse_other_tensor(kind: str, leaf: Leaf, target: Any, path: Path) -> None:
    """Raise `MisfitError` if `target` is a tensor, and no tensor of its shape was saved."""
    if is_tensor(target) and (kind, leaf["shape"]) != ("tensor", list(target.shape)):
        raise MisfitError(
            f"{format_path(path)} was saved as {kind} of shape {leaf['shape']}, "
            f"but is a tensor of shape {list(target.shape)} here"
        )


def _can_hold(array: Any, shape: list[int], dtype: Any) -> bool:
    """Tell whether an array of the program can be filled. Any other is replaced."""
    are_numbers = array.dtype.kind in _NUMBERS and dtype.kind in _NUMBERS
    return are_numbers and array.flags.writeable and list(array.shape) == shape


def _get_torch_dtype(leaf: Leaf) -> Any:
    import torch

    return getattr(torch, leaf["dtype"])


def _redirect_to_host(fill: _Fill) -> _Fill:
    """Return the same fill, into new dense memory."""
    local = fill.shard.local
    if isinstance(local, np.ndarray):
        spare = np.empty(local.shape, local.dtype)
    else:
        spare = local.new_empty(local.shape, device="cpu")
    return fill._replace(shard=fill.shard._replace(local=spare))


def _get_bytes(dense: Any) -> Any:
    if isinstance(dense, np.ndarray):
        return dense.reshape(-1).view(np.uint8)
    import torch

    return dense.view(-1).view(torch.uint8).numpy()
