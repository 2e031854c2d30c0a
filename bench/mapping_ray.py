"""Run Ray Data's side of `bench.mapping`. The argument is the number of rows in a block."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

from bench import mapping_work as work
from bench import offline

_BLOCKS_PER_ACTOR = 8


class RayEngine:
    def __init__(self) -> None:
        self._model = work.Model()

    async def __call__(self, batch: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        rows = await asyncio.gather(*(self._model.answer(int(number)) for number in batch["id"]))
        yield {key: [row[key] for row in rows] for key in ("id", "text")}


class SyncRayEngine:
    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        rows = [work.make_row(int(number)) for number in batch["id"]]
        return {key: [row[key] for row in rows] for key in ("id", "text")}


def write(block_size: int) -> None:
    import ray
    from ray.data.checkpoint import CheckpointConfig

    ray.init(
        num_cpus=2 * work.ENGINES,
        include_dashboard=False,
        object_store_memory=1 << 30,
        _node_ip_address="127.0.0.1",
        _temp_dir=os.path.abspath("r"),
    )
    context = ray.data.DataContext.get_current()
    context.enable_progress_bars = False
    context.checkpoint_config = CheckpointConfig(
        id_column="id",
        checkpoint_path=os.path.abspath("progress"),
        delete_checkpoint_on_success=False,
    )
    count = work.count_inputs()
    inputs = ray.data.range(count, override_num_blocks=max(count // block_size, 1))
    pool = ray.data.ActorPoolStrategy(
        size=work.ENGINES, max_tasks_in_flight_per_actor=_BLOCKS_PER_ACTOR
    )
    results = inputs.map_batches(
        SyncRayEngine if work.is_sync() else RayEngine,
        batch_size=block_size,
        compute=pool,
        max_concurrency=1 if work.is_sync() else _BLOCKS_PER_ACTOR,
        num_cpus=1,
    )
    results.write_json(os.path.abspath("out"))


if __name__ == "__main__":
    offline.require_isolation()
    write(int(sys.argv[1]))
