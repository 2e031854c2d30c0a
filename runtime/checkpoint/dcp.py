"""Let `torch.distributed.checkpoint` write and read steps in the format of `save` and `restore`.

Here torch's own collectives bring the ranks together, so no job is needed. Each rank writes its
tensors, and torch's coordinator writes one index for all ranks.
"""

from __future__ import annotations

import io
import json
import logging
import math
import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    ReadItem,
    SavePlan,
    SavePlanner,
    WriteItem,
)
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.futures import Future

from runtime.base.tensors.geometry import Box
from runtime.base.tensors.local_shards import LocalShard, is_sharded
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.blobs import make_room_for_table, seal
from runtime.checkpoint.format.index import DICTS, INDEX, Path, open_node
from runtime.checkpoint.format.layout import name_part, name_parts_folder
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.devices import LiveValue
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.checkpoint.retention import KeepLastN
from runtime.checkpoint.role_folders import Roles, open_role_folder
from runtime.checkpoint.save import unsaved_weights
from runtime.checkpoint.save.staging import dcp_writers, get_stager, list_steps_in_progress
from runtime.checkpoint.snapshot import Snapshot
from runtime.checkpoint.tensors import shard_of
from runtime.errors import CheckpointError, MisuseError
from runtime.storage.paths import open_store
from runtime.storage.store import Store, StoreAddress, put

log = logging.getLogger(__name__)


class _WrittenBlob(NamedTuple):
    """A blob in a part. Each of its `extents` is a rank, an offset in its part, and a length."""

    id: str
    extents: list[list[int]]


class _FlatItem(NamedTuple):
    """A saved value that is one entry of the flattened state dict of torch's checkpointing."""

    torch_path: Path
    """The path as torch has it, with all keys of dicts as text."""
    saved_path: Path
    node: Any


class _NoCheckpointId:
    """Refuses torch's `checkpoint_id`, since the manager supplies the path."""

    def reset(self, checkpoint_id: Any = None) -> None:
        if checkpoint_id is not None:
            raise MisuseError(
                "leave checkpoint_id out: pass the path to CheckpointManager(), and the step to "
                "dcp_writer() or dcp_reader()"
            )

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Any) -> bool:
        return False


class DcpWriter(_NoCheckpointId, StorageWriter):
    """The `storage_writer` of one step. It can be pickled, for `async_save` in a process."""

    def __init__(
        self, address: StoreAddress, step: int, keep_last_n: KeepLastN, roles: Roles | None
    ) -> None:
        self._address = address
        self._step = step
        self._keep_last_n = keep_last_n
        self._roles = roles
        self._folder = ""
        dcp_writers[self] = address.path, step

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise MisuseError(
                "use_collectives=False: manager.save() is the way to save without collectives"
            )

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        """Choose the folder for the parts, on the coordinator, and put it into each rank's plan."""
        self._folder = name_parts_folder(self._step, secrets.token_hex(6))
        store = self._open_store()
        # If a single rank saves, check here whether it has only a part of a tensor. torch checks
        # that the shards cover their tensors only if several ranks save.
        if len(plans) == 1:
            partial_tensor = _find_partial_tensor(plans[0])
            if partial_tensor is not None:
                unsaved_weights.refuse_lone_shard((partial_tensor,))

        def is_over(step: int) -> bool:
            return step not in list_steps_in_progress(self._address.path)

        manifests.remove_orphaned_parts(store, is_over)
        return [replace(plan, storage_data=(self._folder, rank)) for rank, plan in enumerate(plans)]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        """Write this rank's part. Its index goes to the coordinator in the result."""
        self._folder, rank = plan.storage_data
        # Each item has a dict of its own, since a rank may hold several shards of one name.
        items = [{item.index.fqn: _resolve_write_item(item, planner)} for item in plan.items]
        snapshot = Snapshot(items, f"{rank}:")
        with self._copy_to_host(snapshot) as memory:
            blobs = {
                name: memory[offset : offset + size]
                for name, (offset, size) in snapshot.blobs.items()
            }
            written = self._write_part(rank, blobs)
        result = WriteResult(MetadataIndex(""), snapshot.size, (snapshot.tree, written))
        return _make_done_future([result])

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """Merge the indexes of all ranks, on the coordinator, and commit the step."""
        nodes: dict[str, Any] = {}
        written: dict[str, _WrittenBlob] = {}
        for (result,) in results:
            item_nodes, written_by_rank = result.storage_data
            written |= written_by_rank
            for item_node in item_nodes:
                name, node = item_node["dict"][0]
                if name in nodes:
                    # This is another shard of the same tensor.
                    nodes[name]["tensor"]["chunks"] += node["tensor"]["chunks"]
                else:
                    nodes[name] = node

        # If torch has flattened the state, `planner_data` has the path of each flat name.
        paths = metadata.planner_data or {name: (name,) for name in nodes}
        tree = _build_index_from_paths({paths[name]: nodes[name] for name in paths})
        index = json.dumps(tree).encode()
        # The index has a file of its own, as if one more rank had written it.
        written |= self._write_part(len(results), {INDEX: make_room_for_table(index)})

        manifest = {
            "step": self._step,
            "folder": self._folder,
            "metadata": {},
            "ranks": [{name: blob.id for name, blob in written.items()}],
            "blobs": {blob.id: blob.extents for blob in written.values()},
        }
        manifests.commit(self._open_store(), manifest, self._keep_last_n)
        log.debug("saved step %d in %s", self._step, self._address.path)

    @contextmanager
    def _copy_to_host(self, snapshot: Snapshot) -> Iterator[memoryview]:
        """Copy this rank's share to the host. Only tensors on a GPU need the manager's memory."""
        if snapshot.gpus:
            with get_stager(self._address.path).copy(snapshot) as pinned:
                yield pinned
        else:
            memory = memoryview(bytearray(snapshot.size))
            snapshot.copy_into(memory)
            yield memory

    def _write_part(self, rank: int, blobs: dict[str, memoryview]) -> dict[str, _WrittenBlob]:
        """Write blobs as the part of `rank`. Return the id and the place of each by its name."""
        parts = self._open_store().open_subfolder(self._folder)
        written = {}
        offset = 0
        for name, stored in blobs.items():
            written[name] = _WrittenBlob(seal(stored), extents=[[rank, offset, len(stored)]])
            offset += len(stored)
        if blobs:
            parts.create()
            put(parts, name_part(rank), list(blobs.values()))
        return written

    def _open_store(self) -> Store:
        store = open_store(self._address)
        store.create()
        return open_role_folder(store, self._roles, claim=True)


class DcpReader(_NoCheckpointId, StorageReader):
    """The `storage_reader` of one step.

    It shows each tensor to torch as a single chunk, and reads any box that torch asks for.
    """

    def __init__(self, catalog: Catalog, step: int, rank: int, world: int) -> None:
        self._catalog = catalog
        self._manifest = catalog.read_manifest(step)
        self._rank = rank
        self._world = world
        self._items: dict[str, _FlatItem] = {}
        """The saved items by torch's flat names."""
        with catalog.use_store(f"read step {step}") as store:
            tree = StateRestorer(SavedStep(store, self._manifest), rank, world).tree
            for item in _flatten_node(tree, (), ()):
                self._items[".".join(map(str, item.torch_path))] = item

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        descriptions = {
            name: _make_storage_metadata(item.node) for name, item in self._items.items()
        }
        paths = {name: item.torch_path for name, item in self._items.items()}
        return Metadata(descriptions, paths)

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        pass

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return replace(plan, storage_data=self._manifest["folder"])

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        """Check, on the coordinator, that all ranks read the same save."""
        folders = {plan.storage_data for plan in plans}
        if len(folders) > 1:
            raise CheckpointError(
                f"the ranks see different checkpoints ({', '.join(sorted(folders))}): name the step"
            )
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        """Plan all items of this rank, read them together, and give them to the planner."""
        tensors = []
        values = []
        # Use the planner's state dict to find the device of each restored tensor. torch treats a
        # tuple as one value, so it gives no target for the tensors inside a tuple.
        live_state = LiveValue(getattr(planner, "state_dict", None))
        self._refuse_unread_rows(plan, live_state)
        with self._catalog.use_store(f"read step {self._manifest['step']}") as store:
            restorer = StateRestorer(SavedStep(store, self._manifest), self._rank, self._world)
            for item in plan.items:
                _, path, node = self._items[item.storage_index.fqn]
                live = live_state.get_child(item.dest_index.fqn)
                if item.type == LoadItemType.BYTE_IO:
                    values.append((item, restorer.plan_value(node, path, live)))
                else:
                    into = planner.resolve_tensor(item).detach()
                    tensors.append((item, into))
                    shard = _locate_shard(item, into, live.value, path)
                    restorer.fill(shard, node["tensor"], path)
            restorer.fetch()
        log.debug("restored step %d from %s", self._manifest["step"], self._catalog.path)

        for item, tensor in tensors:
            planner.commit_tensor(item, tensor)
        # Pickle the values that are not tensors, since the planner accepts them only as pickles.
        for item, finish in values:
            pickled = io.BytesIO()
            torch.save(finish(), pickled)
            pickled.seek(0)
            planner.load_bytes(item, pickled)
        return _make_done_future(None)

    def _refuse_unread_rows(self, plan: LoadPlan, live_state: LiveValue) -> None:
        """Raise if torch's plan has another size for a shard than FSDP2 has given it."""
        planned_elements = Counter[str]()
        for item in plan.items:
            planned_elements[item.dest_index.fqn] += math.prod(item.lengths)
        for name in self._items:
            shard = _find_misread_shard(live_state, name)
            if shard is not None and planned_elements[name] != shard.local.numel():
                raise _build_misread_error(name, "restore")


def _find_misread_shard(live_state: LiveValue, name: str) -> LocalShard | None:
    """Return this rank's shard of an entry, if torch may take it for other rows."""
    tensor = live_state.get_child(name).value
    if not is_sharded(tensor):
        return None
    shard = shard_of(tensor, (name,))
    return None if shard.literal_tiles is None else shard


def _build_misread_error(name: str, method: str) -> MisuseError:
    return MisuseError(
        f"{name!r} is an FSDP2 shard of an uneven or interleaved tensor-parallel shard, for which "
        f"torch.distributed.checkpoint computes wrong offsets: use the manager's {method}()"
    )


def _resolve_write_item(item: WriteItem, planner: SavePlanner) -> Any:
    """Return the plain value or the tensor shard that torch's `WriteItem` asks to save."""
    data = planner.resolve_data(item)
    if isinstance(data, io.BytesIO):
        # Unpickling is safe, since this very process has just pickled the value.
        return torch.load(io.BytesIO(data.getvalue()), "cpu", weights_only=False)
    tensor_data = item.tensor_data
    assert tensor_data is not None
    local = shard_of(data, (item.index.fqn,)).local

    live_state = LiveValue(getattr(planner, "state_dict", None))
    shard = _find_misread_shard(live_state, item.index.fqn)
    if shard is not None:
        planned_box = Box(tuple(tensor_data.chunk.offsets), tuple(tensor_data.chunk.sizes))
        if [box for box, _ in shard.list_views()] != [planned_box]:
            raise _build_misread_error(item.index.fqn, "save")
    return LocalShard(local, list(tensor_data.chunk.offsets), list(tensor_data.size))


def _find_partial_tensor(plan: SavePlan) -> str | None:
    """Return the name of a tensor of which a rank's plan has only a part, if any."""
    planned_elements = Counter[str]()
    total_elements = {}
    for item in plan.items:
        if item.tensor_data is not None:
            planned_elements[item.index.fqn] += math.prod(item.tensor_data.chunk.sizes)
            total_elements[item.index.fqn] = math.prod(item.tensor_data.size)
    for name, total in total_elements.items():
        if planned_elements[name] < total:
            return name
    return None


def _make_storage_metadata(node: Any) -> TensorStorageMetadata | BytesStorageMetadata:
    """Return torch's metadata for a saved value: a tensor of one chunk, or opaque bytes."""
    kind, leaf = open_node(node)
    if kind != "tensor":
        return BytesStorageMetadata()
    size = torch.Size(leaf["shape"])
    only_chunk = ChunkStorageMetadata(offsets=torch.Size([0] * len(size)), sizes=size)
    properties = TensorProperties(getattr(torch, leaf["dtype"]))
    return TensorStorageMetadata(properties, size, [only_chunk])


def _locate_shard(item: ReadItem, into: Any, target: Any, path: Path) -> LocalShard:
    """Return the part of the saved tensor that belongs in `into`, which torch cut from `target`."""
    local = shard_of(into, path).local
    if is_sharded(target):
        # Locate the shard from the sharded tensor itself, and not from torch's item. The item
        # treats an interleaved shard as one contiguous block, and does not name the mesh.
        shard = shard_of(target, path)
        if shard.local.shape == local.shape:
            return shard._replace(local=local)
    return LocalShard(local, list(item.storage_offsets), [])


def _flatten_node(node: Any, torch_path: Path, saved_path: Path) -> Iterator[_FlatItem]:
    """Yield the entries of torch's flattened state dict for a node of the saved index."""
    kind, content = open_node(node)
    is_flattened = kind in DICTS or (kind == "list" and _holds_tensor_or_dict(node))
    if not is_flattened:
        yield _FlatItem(torch_path, saved_path, node)
        return
    for key, child in content.items():
        torch_key = key if kind == "list" else str(key)
        yield from _flatten_node(child, (*torch_path, torch_key), (*saved_path, key))


def _holds_tensor_or_dict(node: Any) -> bool:
    """Return whether a node is a tensor or a dict, or a list with one of these at any depth."""
    if isinstance(node, list):
        return any(map(_holds_tensor_or_dict, node))
    kind, _ = open_node(node)
    return kind == "tensor" or kind in DICTS


def _build_index_from_paths(nodes: dict[Path, Any]) -> Any:
    """Build an index from nodes by their paths. A number in a path is a position in a list."""
    if () in nodes:
        return nodes[()]
    children: dict[Any, dict[Path, Any]] = {}
    for path, node in nodes.items():
        children.setdefault(path[0], {})[path[1:]] = node
    if children and all(isinstance(key, int) for key in children):
        length = max(children) + 1
        return [_build_index_from_paths(children.get(position, {})) for position in range(length)]
    return {"dict": [[key, _build_index_from_paths(below)] for key, below in children.items()]}


def _make_done_future(value: Any) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(value)
    return future
