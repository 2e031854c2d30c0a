"""A writer and a reader for `torch.distributed.checkpoint`, in the format of `save` and `restore`.

torch's own collectives bring the ranks together here, so no job is needed. Its coordinator writes one index for all.
"""

from __future__ import annotations

import io
import json
import math
import secrets
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch.distributed.checkpoint import metadata as about
from torch.distributed.checkpoint.planner import (
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    ReadItem,
    SavePlan,
    SavePlanner,
)
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.futures import Future

from runtime.checkpoint import lone_shards, manifests
from runtime.checkpoint.blobs import compute_stored_size, seal
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.devices import LiveValue
from runtime.checkpoint.index import DICTS, INDEX, Path, open_node
from runtime.checkpoint.layout import name_part, name_parts_folder
from runtime.checkpoint.restoring import StateRestorer
from runtime.checkpoint.role_folders import open_role_folder
from runtime.checkpoint.series import Series
from runtime.checkpoint.snapshot import Snapshot
from runtime.checkpoint.staging import Stager, dcp_writers, list_steps_in_progress
from runtime.checkpoint.tensors import LocalShard, is_sharded, shard_of
from runtime.errors import CheckpointError, MisuseError
from runtime.storage.paths import open_store
from runtime.storage.store import Store, StoreAddress, put


class _NoCheckpointId:
    """The manager has said where."""

    def reset(self, checkpoint_id: Any = None) -> None:
        if checkpoint_id is not None:
            raise MisuseError(
                "leave checkpoint_id out: the manager has the path, and the writer or reader the step"
            )

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Any) -> bool:
        return False


class DcpWriter(_NoCheckpointId, StorageWriter):
    """See `CheckpointManager.dcp_writer`. It can be pickled, for `async_save` in a process."""

    def __init__(
        self,
        address: StoreAddress,
        step: int,
        keep_last_n: int | None,
        roles: tuple[str, Sequence[str]] | None,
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
        self._folder = name_parts_folder(self._step, secrets.token_hex(6))
        store = self._store()
        # torch checks that the shards cover their tensors only if several ranks save.
        if len(plans) == 1 and (name := _find_partial_tensor(plans[0])) is not None:
            lone_shards.refuse_or_warn(Catalog(Series(store), store.path), (name,))
        manifests.remove_orphaned_parts(
            store, lambda step: step not in list_steps_in_progress(self._address.path)
        )
        return [replace(plan, storage_data=(self._folder, rank)) for rank, plan in enumerate(plans)]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        self._folder, rank = plan.storage_data
        values = []
        for item in plan.items:
            data, box = planner.resolve_data(item), item.tensor_data
            if isinstance(data, io.BytesIO):  # which this process has just pickled
                value = torch.load(io.BytesIO(data.getvalue()), "cpu", weights_only=False)
            else:
                assert box is not None
                value = LocalShard(
                    shard_of(data, (item.index.fqn,)).local, list(box.chunk.offsets), list(box.size)
                )
            values.append({item.index.fqn: value})
        snapshot = Snapshot(values, f"{rank}:")
        with self._copy(snapshot) as memory:
            views = {
                name: memory[at : at + size]
                for name, (at, size) in snapshot.blobs.items()
                if not name.endswith(INDEX)
            }
            for_finish = snapshot.tree, self._write(rank, views)
        return _done([WriteResult(about.MetadataIndex(""), snapshot.size, for_finish)])

    def finish(self, metadata: about.Metadata, results: list[list[WriteResult]]) -> None:
        nodes, written = dict[str, Any](), dict[str, Any]()
        for (result,) in results:
            tree, of_rank = result.storage_data
            written |= of_rank
            for name, node in (item["dict"][0] for item in tree):
                if nodes.setdefault(name, node) is not node:
                    nodes[name]["tensor"]["chunks"] += node["tensor"]["chunks"]
        paths = metadata.planner_data or {name: (name,) for name in nodes}
        index = json.dumps(_nested({paths[name]: nodes[name] for name in paths})).encode()
        with_room_for_table = bytearray(index.ljust(compute_stored_size(len(index))))
        # The index has a file of its own, as if one more rank had written it.
        written |= self._write(len(results), {INDEX: memoryview(with_room_for_table)})
        manifest = {
            "step": self._step,
            "folder": self._folder,
            "metadata": {},
            "ranks": [{name: blob for name, (blob, _) in written.items()}],
            "blobs": dict(written.values()),
        }
        manifests.commit(self._store(), manifest, self._keep_last_n)

    @contextmanager
    def _copy(self, snapshot: Snapshot) -> Iterator[memoryview]:
        """Copy this rank's share to the host. Only tensors on a GPU need the manager's memory."""
        if snapshot.gpus:
            with Stager.of(self._address.path).copy(snapshot) as pinned:
                yield pinned
        else:
            memory = memoryview(bytearray(snapshot.size))
            snapshot.copy_into(memory)
            yield memory

    def _write(self, rank: int, views: dict[str, memoryview]) -> dict[str, Any]:
        """Gives id and extents by name."""
        written, at, parts = {}, 0, self._store().open_subfolder(self._folder)
        for name, view in views.items():
            written[name] = seal(view), [[rank, at, len(view)]]
            at += len(view)
        if views:
            parts.create()
            put(parts, name_part(rank), views.values())
        return written

    def _store(self) -> Store:
        store = open_store(self._address)
        store.create()
        return open_role_folder(store, self._roles, claim=True)


class DcpReader(_NoCheckpointId, StorageReader):
    """See `CheckpointManager.dcp_reader`. To torch each tensor is one chunk, of which any box can be read."""

    def __init__(self, catalog: Catalog, step: int, rank: int, world: int) -> None:
        self._catalog, self._manifest, self._who = (
            catalog,
            catalog.read_manifest(step),
            (rank, world),
        )
        self._nodes: dict[str, tuple[Path, Path, Any]] = {}
        with catalog.use_store(f"read step {step}") as store:
            for found in _flat(StateRestorer(store, self._manifest, *self._who).tree, (), ()):
                self._nodes[".".join(map(str, found[0]))] = found

    def read_metadata(self, *args: Any, **kwargs: Any) -> about.Metadata:
        items: dict[str, Any] = {}
        for name, (_, _, node) in self._nodes.items():
            kind, leaf = open_node(node)
            items[name] = about.BytesStorageMetadata()
            if kind == "tensor":
                size = torch.Size(leaf["shape"])
                whole = about.ChunkStorageMetadata(torch.Size([0] * len(size)), size)
                items[name] = about.TensorStorageMetadata(
                    about.TensorProperties(getattr(torch, leaf["dtype"])), size, [whole]
                )
        return about.Metadata(items, {name: found[0] for name, found in self._nodes.items()})

    def set_up_storage_reader(
        self, metadata: about.Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        pass

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return replace(plan, storage_data=self._manifest["folder"])

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        if len(seen := {plan.storage_data for plan in plans}) > 1:
            raise CheckpointError(
                f"the ranks see different checkpoints ({', '.join(sorted(seen))}): name the step"
            )
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        tensors, values = [], []
        # torch takes a tuple as one value, with all tensors in it. Its planner has the present one.
        present = LiveValue(getattr(planner, "state_dict", None))
        with self._catalog.use_store(f"read step {self._manifest['step']}") as store:
            restoring = StateRestorer(store, self._manifest, *self._who)
            for item in plan.items:
                _, path, node = self._nodes[item.storage_index.fqn]
                shown = present.at(item.dest_index.fqn)
                if item.type == LoadItemType.BYTE_IO:
                    values.append((item, restoring.plan_value(node, path, shown)))
                else:
                    into = planner.resolve_tensor(item).detach()
                    tensors.append((item, into))
                    shard = _locate(item, into, shown.value, path)
                    restoring.fill(shard, node["tensor"], path)
            restoring.fetch()
        for item, tensor in tensors:
            planner.commit_tensor(item, tensor)
        for item, finish in values:
            torch.save(finish(), buffer := io.BytesIO())
            buffer.seek(0)
            planner.load_bytes(item, buffer)
        return _done(None)


def _find_partial_tensor(plan: SavePlan) -> str | None:
    """Return the name of a tensor of which a rank's plan has only a part, if any."""
    planned = Counter[str]()
    whole = {}
    for item in plan.items:
        if item.tensor_data is not None:
            planned[item.index.fqn] += math.prod(item.tensor_data.chunk.sizes)
            whole[item.index.fqn] = math.prod(item.tensor_data.size)
    return next((name for name in whole if planned[name] < whole[name]), None)


def _locate(item: ReadItem, into: Any, target: Any, path: Path) -> LocalShard:
    """Say which part of the saved tensor belongs in `into`, which torch has cut from `target`."""
    local = shard_of(into, path).local
    if is_sharded(target):
        # torch takes an interleaved shard for one box, and says nothing about the mesh.
        shard = shard_of(target, path)
        if shard.local.shape == local.shape:
            return shard._replace(local=local)
    return LocalShard(local, list(item.storage_offsets), [])


def _flat(node: Any, theirs: Path, ours: Path) -> Iterator[tuple[Path, Path, Any]]:
    """The nodes that are single items to torch, with their path there and here."""
    kind, content = open_node(node)
    if kind in DICTS or (kind == "list" and _is_split(node)):
        for key, item in content.items():
            yield from _flat(item, (*theirs, key if kind == "list" else str(key)), (*ours, key))
    else:
        yield theirs, ours, node


def _is_split(node: Any) -> bool:
    return (
        any(map(_is_split, node))
        if isinstance(node, list)
        else open_node(node)[0] in (*DICTS, "tensor")
    )


def _nested(nodes: dict[Path, Any]) -> Any:
    """The index of these nodes. A number in a path is a position in a list."""
    if () in nodes:
        return nodes[()]
    children: dict[Any, dict[Path, Any]] = {}
    for path, node in nodes.items():
        children.setdefault(path[0], {})[path[1:]] = node
    if children and all(isinstance(key, int) for key in children):
        return [_nested(children.get(n, {})) for n in range(max(children) + 1)]
    return {"dict": [[key, _nested(inner)] for key, inner in children.items()]}


def _done(value: Any) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(value)
    return future
