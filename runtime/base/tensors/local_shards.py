"""Find the plain memory behind a tensor, a DTensor or a tensor subclass.

FSDP2 and `distribute_tensor` cut uneven or interleaved tensor-parallel shards differently, and a
DTensor does not record which has cut it. A tensor that is cut like a parameter of a living FSDP2
model gets that parameter's rows, as torch assumes in any operation between the two. Any other gets
the rows of `distribute_tensor`, as `full_tensor()` assumes.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

from runtime.base import private_names, torch_versions
from runtime.base.tensors import fsdp_groups
from runtime.base.tensors.geometry import Box, Tile, list_splits, locate_shard, order_as_fsdp
from runtime.errors import MisuseError

WRAPPED_MODULE_ATTRIBUTES = {
    "DistributedDataParallel": "module",
    "DataParallel": "module",
    "OptimizedModule": "_orig_mod",
}
"""The attribute in which each of torch's wrappers keeps its module, by the wrapper's name."""

TENSOR_SHARD_MESH = "TensorShard"
"""The `LocalShard.mesh` of every `TensorShard`, whose other parts any rank may hold."""

_READING_SHARDS = "saving, restoring or sending a DTensor"

_mesh_labels = weakref.WeakKeyDictionary[Any, str]()


class LocalShard(NamedTuple):
    """This rank's part of a tensor or an array whose full shape is `shape`. It may be all of it."""

    local: Any
    offset: list[int]
    """The position of its first element in the whole."""
    shape: list[int]
    interleaved: Sequence[Tile] = ()
    """The tiles of the shard, if it is not one box."""
    mesh: str | None = None
    """For a DTensor, a label that is equal on the ranks which hold it together."""
    split: Sequence[int | None] = ()
    """For each dimension of that mesh, the dimension of the tensor that it shards."""
    fits_placements: bool = True
    """False for a DTensor whose local tensor is not of the size that its placements give it."""
    literal_tiles: Sequence[Tile] | None = None
    """The tiles that `distribute_tensor` gives for its placements, if FSDP2 gives others."""

    @classmethod
    def whole(cls, local: Any) -> LocalShard:
        """Return the shard that is all of a plain tensor or an array."""
        return cls(local, [0] * local.ndim, list(local.shape))

    def list_views(self) -> list[tuple[Box, Any]]:
        """Return each box that this shard holds, with the view of `local` that has its elements."""
        if self.interleaved:
            return [(tile.box, self.local[tile.local.slices()]) for tile in self.interleaved]
        shape = tuple(self.local.shape)
        if 0 in shape:
            return []
        return [(Box(tuple(self.offset), shape), self.local)]


def is_tensor(value: Any) -> bool:
    """Return whether this is a tensor, without importing torch."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def is_storage_freed(tensor: Any) -> bool:
    """Return whether a tensor has no memory, as when its owner has offloaded it."""
    return bool(tensor.untyped_storage().nbytes() == 0)


def is_torch_instance(value: Any, name: str) -> bool:
    """Return whether a value is an instance of torch's class `name`, without importing torch."""
    kind: type = type(value)
    return _derives_from_torch_class(kind, name)


@functools.lru_cache(maxsize=1024)
def _derives_from_torch_class(kind: type, name: str) -> bool:
    return any(
        base.__name__ == name and base.__module__.startswith("torch.") for base in kind.__mro__
    )


def is_sharded(value: Any) -> bool:
    """Return whether this is a DTensor."""
    kind = type(value)
    if not hasattr(kind, "device_mesh") or not is_tensor(value):
        return False
    if hasattr(kind, "_local_tensor"):
        return True
    if is_torch_instance(value, "DTensor"):
        # Raise an error, since this is a DTensor without the `_local_tensor` that we read. If we
        # returned False, this rank's shard would be taken for the whole tensor.
        private_names.require(_READING_SHARDS, "torch", kind, "_local_tensor")
    return False


def is_wrapper(value: Any) -> bool:
    """Return whether this is a tensor subclass that keeps its values in other tensors."""
    return is_tensor(value) and hasattr(value, "__tensor_flatten__") and not value.is_nested


def _require_readable_layout(tensor: Any) -> None:
    """Refuse a DTensor if torch has hidden a fact that `list_splits` reads with a default."""
    shards = [placement for placement in tensor.placements if hasattr(placement, "dim")]
    for shard in shards:
        kind = type(shard)
        if kind.__module__.startswith("torch.") and kind.__name__ != "Shard":
            private_names.require(_READING_SHARDS, "torch", shard, "split_factor")

    # The order of the placements matters only if two of them split the same dimension.
    split_dims = {shard.dim % tensor.ndim for shard in shards}
    if len(split_dims) < len(shards) and torch_versions.has_shard_orders():
        private_names.require(_READING_SHARDS, "torch", tensor, "_spec.shard_order")


def find_local_shard(tensor: Any, label: str, verb: str) -> LocalShard:
    """Return what this rank holds of a tensor. Raises `MisuseError` unless that is dense bytes.

    The error calls the tensor `label`, and advises what to `verb` instead, such as "save".
    """
    if not is_sharded(tensor):
        return LocalShard.whole(_get_dense_tensor(tensor, label, verb))

    if any(placement.is_partial() for placement in tensor.placements):
        raise MisuseError(f"{label} is a DTensor with a pending sum: redistribute() it first")
    _require_readable_layout(tensor)
    try:
        tiles, literal_tiles = locate_tiles(tensor)
    except ValueError as error:
        raise MisuseError(f"{label}: {error}: redistribute() it first") from None

    local = _get_dense_tensor(tensor._local_tensor, label, verb)
    if tensor.device_mesh.get_coordinate() is None:
        # A rank outside of the mesh has nothing, whatever its local tensor looks like.
        local = local.new_empty(0)
    if len(tiles) != 1 and _count_elements(tiles) != local.numel():
        raise MisuseError(
            f"{label} has a local shape of {list(local.shape)}, which its placements "
            f"{tensor.placements} do not give: pass shape= and stride= to DTensor.from_local()"
        )

    offset = list(tiles[0].box.offset) if tiles else [0] * tensor.ndim
    return LocalShard(
        local,
        offset=offset,
        shape=list(tensor.shape),
        interleaved=tiles if len(tiles) > 1 else (),
        mesh=_make_mesh_label(tensor.device_mesh),
        split=[
            None if placement.is_replicate() else placement.dim % tensor.ndim
            for placement in tensor.placements
        ],
        fits_placements=len(tiles) != 1 or tiles[0].box.shape == local.shape,
        literal_tiles=literal_tiles,
    )


class ShardFinder:
    """Finds the shards of many tensors, and locates those of one layout only once.

    Most of a model's DTensors share a few layouts. Use a finder for one pass over a state, since it
    does not notice when a layout changes.
    """

    def __init__(self) -> None:
        self._found: dict[tuple[int, Any], tuple[Any, LocalShard]] = {}
        """By the id of a DTensor's spec and its local shape: that spec, and the first shard."""

    def find(self, tensor: Any, label: str, verb: str) -> LocalShard:
        """Do `find_local_shard`."""
        if not is_sharded(tensor):
            return find_local_shard(tensor, label, verb)
        # Key the cache by the identity of the spec, which torch often shares between tensors of one
        # layout. Comparing specs with `==` would ignore fields that we depend on.
        key = (id(tensor._spec), tensor._local_tensor.shape)
        if key in self._found:
            _, shard = self._found[key]
            return shard._replace(local=_get_dense_tensor(tensor._local_tensor, label, verb))

        shard = find_local_shard(tensor, label, verb)
        # Do not cache an empty shard: outside of the mesh, the local tensor must be ignored.
        if shard.local.numel():
            self._found[key] = (tensor._spec, shard)
        return shard


class ShardLocation(NamedTuple):
    """The tiles that a rank holds of a DTensor."""

    tiles: list[Tile]
    literal_tiles: list[Tile] | None = None
    """As in `LocalShard`."""


def locate_tiles(tensor: Any) -> ShardLocation:
    """Find this rank's tiles of a DTensor. Raises `ValueError` for an unknown placement.

    FSDP2 and `distribute_tensor` give different rows for some placements, and a tensor does not
    record which of them has cut it. So this looks for a parameter of FSDP2 that is cut alike.
    """
    splits = list_splits(tensor)
    if splits is None:
        return ShardLocation([])
    literal_tiles = locate_shard(tensor.shape, splits)
    fsdp_splits = order_as_fsdp(splits)
    # Rule out FSDP2 if this flag is False. torch clears it for strided shards that come from a view
    # of a tensor.
    may_be_fsdp = getattr(tensor._spec, "use_strided_shard_as_shard_order", True)
    if not may_be_fsdp or fsdp_splits == splits:
        return ShardLocation(literal_tiles)
    fsdp_tiles = locate_shard(tensor.shape, fsdp_splits)
    if fsdp_tiles == literal_tiles:
        return ShardLocation(literal_tiles)

    # If the shards are uneven, the local tensor's size may match only one of the two layouts.
    local_size = tensor._local_tensor.numel()
    if local_size != _count_elements(fsdp_tiles):
        return ShardLocation(literal_tiles, literal_tiles)
    if local_size != _count_elements(literal_tiles):
        return ShardLocation(fsdp_tiles, literal_tiles)

    if any(_is_cut_alike(parameter, tensor) for parameter in fsdp_groups.iter_all_parameters()):
        return ShardLocation(fsdp_tiles, literal_tiles)
    return ShardLocation(literal_tiles, literal_tiles)


def _is_cut_alike(parameter: Any, tensor: Any) -> bool:
    """Return whether two DTensors are cut in the same way, into parts of equal lengths.

    The other dimensions may differ, as they do if an optimizer keeps one number for each row.
    """
    if (parameter.placements, parameter.device_mesh) != (tensor.placements, tensor.device_mesh):
        return False
    cut_dims = [placement.dim for placement in tensor.placements if hasattr(placement, "dim")]
    return all(parameter.shape[dim] == tensor.shape[dim] for dim in cut_dims)


def _count_elements(tiles: Sequence[Tile]) -> int:
    return sum(tile.box.size for tile in tiles)


def identify_memory(tensor: Any) -> tuple[Any, ...] | None:
    """Return a key that a parameter, even an empty one, shares with its `state_dict()` entry."""
    local = unwrap_subclasses(tensor._local_tensor if is_sharded(tensor) else tensor)
    torch = sys.modules["torch"]
    if is_wrapper(local) or torch.nn.parameter.is_lazy(local):
        return None
    if local.layout != torch.strided or local.is_nested:
        return None
    return local.untyped_storage(), local.storage_offset(), local.shape, local.stride()


def find_storage(value: Any) -> Any:
    """Return the storage of a tensor or of a DTensor's shard, or None if the value has none."""
    memory = identify_memory(value) if is_tensor(value) else None
    return memory[0] if memory else None


def _get_dense_tensor(tensor: Any, label: str, verb: str) -> Any:
    """Return the dense tensor behind a tensor, or raise `MisuseError` if it has none."""
    local = unwrap_subclasses(tensor)
    if hasattr(local, "local_shards") and not is_wrapper(local):
        raise MisuseError(
            f"{label} is a {type(local).__name__}, which is not supported here: use a DTensor, as "
            "FSDP2 does. For a checkpoint, you can also give the manager's dcp_writer() and "
            "dcp_reader() to torch.distributed.checkpoint"
        )
    if is_wrapper(local):
        raise MisuseError(
            f"{label} is a {type(local).__name__}, "
            "whose parts cannot be placed in a whole "
            f"tensor: {verb} its dequantized form, or its parts as plain tensors"
        )
    if local.is_meta:
        raise MisuseError(
            f"{label} is on the meta device: give the model memory first, as with to_empty(), "
            "and initialize it, since no state dict has buffers such as rotary frequencies"
        )
    if local.layout != sys.modules["torch"].strided or local.is_quantized or local.is_nested:
        raise MisuseError(
            f"{label} is sparse, nested or quantized: {verb} its dense form or its parts"
        )
    return local.detach()


def unwrap_subclasses(tensor: Any) -> Any:
    """Take off subclasses that only wrap one tensor like themselves, as float8 training does."""
    while is_wrapper(tensor) and not is_sharded(tensor) and not hasattr(tensor, "local_shards"):
        if type(tensor).__name__ == "AsyncCollectiveTensor":
            tensor = tensor.wait()
            continue
        # Detach first, as `state_dict()` does. Detaching drops caches, such as torchao's
        # precomputed scale, which would count as a second inner tensor.
        names, _ = tensor.detach().__tensor_flatten__()
        if len(names) != 1:
            break
        inner = getattr(tensor, names[0])
        if (inner.shape, inner.dtype) != (tensor.shape, tensor.dtype):
            break
        tensor = inner
    return tensor


def _make_mesh_label(mesh: Any) -> str:
    """Return a short label that is equal for meshes of the same ranks."""
    label = _mesh_labels.get(mesh)
    if label is None:
        label = label_ranks(mesh.mesh.flatten().tolist())
        _mesh_labels[mesh] = label
    return label


def label_ranks(ranks: Iterable[int]) -> str:
    """Return the label of any mesh of these ranks."""
    return sha256(repr(sorted(ranks)).encode()).hexdigest()[:12]
