"""Kill the engines and writers of `map_to_files` at random, and find each row exactly once.

The real calls, balancer and files run on the simulated network, in fake time. A writer dies between
any two steps of its loop, or of a commit. Now and then two writers overlap.
"""

import asyncio
import json
import os
import random
from contextlib import suppress
from types import SimpleNamespace

import pytest

from runtime.calls.group import RoleGroup
from runtime.calls.handlers import input_batch
from runtime.datasets.map_source import MapSource
from runtime.datasets.rollouts import calls
from runtime.datasets.to_files import batches, display, mapping, output
from runtime.errors import MisuseError
from runtime.storage.folder import FolderStore
from runtime.storage.store import put
from tests.sim.map_outputs import InlineExecutor, UnsyncedFiles
from tests.sim.network import NetworkSettings
from tests.unit.calls.support import World

pytestmark = [pytest.mark.looptime(noop_cycles=0), pytest.mark.may_block]

INPUTS = 300
ENGINES = 3
SEEDS = [int(os.environ["SIM_SEED"])] if "SIM_SEED" in os.environ else range(6)


class KilledError(Exception):
    """Ends a writer without any clean-up."""


async def run_engine(job, rank, rng, counts):
    async def generate(number):
        await asyncio.sleep(rng.expovariate(2))
        if rng.random() < 0.03:
            raise RuntimeError("a passing error")
        # The draw makes each call's rows differ, so rows of two calls for an input would show.
        draw = rng.random()
        # Rare columns make the first file grow, whose rows are committed in another way.
        rare = {f"rare_{number}": 1} if draw < 0.1 else {}
        return [{"copy": copy, "draw": draw, **rare} for copy in range(number % 3)] or None

    while True:
        endpoint = await job.start(f"engine-{rank}", known=False)
        endpoint.export("generate", generate, concurrency=4 if rank else None)
        job.directory.started(endpoint)
        await asyncio.sleep(rng.uniform(2, 15))
        await job.kill(endpoint)
        counts.engine_kills += 1
        await asyncio.sleep(rng.uniform(0, 3))


async def run_writer(job, rank, folder, rng, counts):
    """Launch a writer again and again, until one has finished."""
    source = MapSource(range(INPUTS), None)
    while True:
        endpoint = await job.start(f"writer-{rank}")
        job.install(endpoint)
        parts = output.OutputFolder(FolderStore(folder, UnsyncedFiles()), source)
        mapper = mapping.Mapper(RoleGroup("engine"), "generate", parts, InlineExecutor(), 6)
        with suppress(KilledError, MisuseError):
            while not mapper.is_done():
                mapper.advance(may_block=False)
                await asyncio.sleep(0.05)
                if rng.random() < 0.01:
                    raise KilledError
            mapper.close()
            assert not mapper.failed
            return
        mapper.calls.cancel_all()
        await job.kill(endpoint)
        counts.writer_kills += 1


@pytest.mark.parametrize("seed", SEEDS)
async def test_each_row_is_written_once(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    counts = SimpleNamespace(engine_kills=0, writer_kills=0)
    clock = SimpleNamespace(monotonic=asyncio.get_running_loop().time)
    for module in (calls, display, input_batch, mapping):
        monkeypatch.setattr(module, "time", clock)

    if seed % 3:
        # Let these inputs travel in batches, of which some are split.
        monkeypatch.setattr(batches, "_MAX_INPUT_S", 1)
        monkeypatch.setattr(batches, "_OVERDUE_S", 2)

    def put_or_die(*args, **options):
        if rng.random() < 0.03:
            raise KilledError
        put(*args, **options)
        if rng.random() < 0.03:
            raise KilledError

    monkeypatch.setattr(output, "put", put_or_die)
    job = World({"writer": 2, "engine": ENGINES}, NetworkSettings(delay_s=(0.001, 0.02)))
    engines = [asyncio.create_task(run_engine(job, rank, rng, counts)) for rank in range(ENGINES)]
    try:
        async with asyncio.timeout(3000), asyncio.TaskGroup() as writers:
            for rank in range(1 + seed % 2):
                writers.create_task(run_writer(job, rank, tmp_path, rng, counts))
    finally:
        for engine in engines:
            engine.cancel()
        await asyncio.wait(engines)
        await job.close()

    lines = [line for part in tmp_path.glob("*.jsonl") for line in part.read_bytes().splitlines()]
    rows = sorted((row["input_index"], row["copy"]) for row in map(json.loads, lines))
    assert rows == [(number, copy) for number in range(INPUTS) for copy in range(number % 3)]
    assert counts.engine_kills > 0
    assert counts.writer_kills > 0
