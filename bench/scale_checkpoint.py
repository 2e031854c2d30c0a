"""Measure one commit and one rank's restores, with whichever version of the package is on the path.

`python -m bench.scale_checkpoint RANKS TENSORS` prints the figures as JSON.
The ranks are played: their parts are real, but no job writes them.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch
from torch.distributed.tensor import DTensor, Shard, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore

from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint import CheckpointManager, writer
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.blobs import seal
from runtime.checkpoint.format.layout import name_part, name_parts_folder
from runtime.checkpoint.snapshot import Snapshot
from runtime.checkpoint.tensors import shard_of
from runtime.storage.folder import FolderStore

WHOLE = (torch.arange(8192) % 251).to(torch.uint8)[:, None]
RESTORING_RANK = 3
FORK = multiprocessing.get_context("fork")

Cost = dict[str, float]


def make_model(world: int, names: list[str]) -> dict[str, DTensor]:
    """Make this process the restoring rank of `world`, and return its tensors, which are zero."""
    os.environ.update(RANK=str(RESTORING_RANK), WORLD_SIZE=str(world))
    torch.distributed.init_process_group(
        "fake", rank=RESTORING_RANK, world_size=world, store=FakeStore()
    )
    mesh = init_device_mesh("cpu", (world,))
    rows = WHOLE.chunk(world)[RESTORING_RANK]
    return {
        name: DTensor.from_local(
            torch.zeros_like(rows), mesh, [Shard(0)], shape=WHOLE.shape, stride=(1, 1)
        )
        for name in names
    }


def find_mesh_label(world: int) -> str | None:
    return shard_of(make_model(world, ["weight"])["weight"], ()).mesh


def write_part(parts: Path, world: int, mesh: str, names: list[str], rank: int) -> dict[str, Any]:
    """Write one rank's part, and return the id and the extent of each of its blobs by name."""
    rows = WHOLE.chunk(world)[rank]
    # The tensors share their memory, which keeps the files small but not the indexes.
    shard = LocalShard(rows, [rank * len(rows), 0], list(WHOLE.shape), mesh=mesh, split=[0])
    snapshot = Snapshot({"model": dict.fromkeys(names, shard)})
    memory = memoryview(bytearray(snapshot.size))
    snapshot.copy_into(memory)
    blobs = {name: memory[start : start + size] for name, (start, size) in snapshot.blobs.items()}
    if hasattr(writer, "make_summary_blobs"):  # The release has no summaries.
        blobs |= writer.make_summary_blobs(blobs["index"])

    written = {}
    offset = 0
    for name, stored in blobs.items():
        written[name] = seal(stored), [rank, offset, len(stored)]
        offset += len(stored)
    (parts / name_part(rank)).write_bytes(b"".join(blobs.values()))
    return written


def write_parts(folder: str, world: int, names: list[str]) -> dict[str, Any]:
    """Write the parts of all ranks, and return the manifest that the last writer would commit."""
    parts = Path(folder, name_parts_folder(1, "0123456789ab"))
    parts.mkdir()
    mesh = call_in_fork(find_mesh_label, world)
    ids_by_rank = []
    extents = {}
    with ProcessPoolExecutor(mp_context=FORK) as pool:
        write = partial(write_part, parts, world, mesh, names)
        for written in pool.map(write, range(world), chunksize=16):
            ids_by_rank.append({name: blob for name, (blob, _) in written.items()})
            extents |= {blob: [extent] for blob, extent in written.values()}
    return {"step": 1, "metadata": {}, "ranks": ids_by_rank, "blobs": extents, "folder": parts.name}


def commit(folder: str, manifest: dict[str, Any]) -> Cost:
    return measure_cost(lambda: manifests.commit(FolderStore(folder), manifest, 5))


def restore(folder: str, world: int, names: list[str]) -> Cost:
    """Restore DTensors as one rank of `world`, and check their values."""
    gc.set_threshold(10_000)  # as in a worker
    model = make_model(world, names)
    cost = measure_cost(lambda: CheckpointManager(folder).restore({"model": model}))
    rows = WHOLE.chunk(world)[RESTORING_RANK]
    assert all(tensor.to_local().equal(rows) for tensor in model.values())
    return cost


def measure_cost(work: Callable[[], object]) -> Cost:
    """Return the CPU time of `work`, and how far it raises the memory of this process."""
    bytes_before = psutil.Process().memory_info().rss
    started_at = time.process_time()
    work()
    cpu_s = time.process_time() - started_at
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {"CPU, s": cpu_s, "peak, MiB": max(0, peak_bytes - bytes_before) / 2**20}


def call_in_fork(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call `function` in a new process, whose peak of memory is its own."""
    with ProcessPoolExecutor(1, FORK) as pool:
        return pool.submit(function, *arguments).result()


def main() -> None:
    world, tensors = map(int, sys.argv[1:])
    gc.freeze()  # The objects of torch's import do not count.
    names = [f"model.layers.{n // 10}.mlp.proj{n % 10}.weight" for n in range(tensors)]
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        manifest = write_parts(folder, world, names)
        costs = {
            "commit": call_in_fork(commit, folder, manifest),
            "restore on the same ranks": call_in_fork(restore, folder, world, names),
            "restore on 8 ranks fewer": call_in_fork(restore, folder, world - 8, names),
        }
    print(json.dumps(costs))


if __name__ == "__main__":
    main()
