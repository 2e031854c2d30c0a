"""Map inputs of which some kill their engine, on the simulated network and in fake time."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from runtime.calls.group import RoleGroup
from runtime.calls.handlers import input_batch
from runtime.datasets.map_source import MapSource
from runtime.datasets.rollouts import calls
from runtime.datasets.to_files import batches, display, mapping, output
from runtime.storage.folder import FolderStore
from tests.sim.map_outputs import InlineExecutor, UnsyncedFiles
from tests.sim.network import NetworkSettings
from tests.unit.calls.support import World

pytestmark = [pytest.mark.looptime(noop_cycles=0), pytest.mark.may_block]


class Pool:
    """Engines that die of the inputs in `killers`, and after each pause in `kills`."""

    is_gang = False
    raising_inputs = ()

    def __init__(self, engines, slots, *, killers=(), kills=(), call_s=1):
        self.engines = engines
        self.slots = slots
        self.killers = killers
        self.kills = kills
        self.call_s = call_s
        self.deaths = 0
        self.rng = random.Random(0)
        self.job = World({"writer": 1, "engine": engines}, NetworkSettings(delay_s=(0.001, 0.02)))
        self.death_signals = {}

    async def run_engine(self, rank):
        async def generate(number):
            await asyncio.sleep(self.call_s * self.rng.uniform(0.5, 1.5))
            if number in self.killers:
                for dying in range(self.engines) if self.is_gang else [rank]:
                    self.death_signals[dying].set()
                await asyncio.Event().wait()
            if number in self.raising_inputs:
                raise ValueError("a bad input")
            return {}

        while True:
            self.death_signals[rank] = asyncio.Event()
            endpoint = await self.job.start(f"engine-{rank}", known=False)
            endpoint.export("generate", generate, concurrency=self.slots)
            self.job.directory.started(endpoint)
            await self.death_signals[rank].wait()
            await self.job.kill(endpoint)
            self.deaths += 1
            await asyncio.sleep(self.call_s / 2)

    async def kill_by_chance(self):
        for number, pause_s in enumerate(self.kills):
            await asyncio.sleep(pause_s)
            self.death_signals[number % self.engines].set()

    async def map(self, count, folder):
        """Return the inputs that were given up."""
        tasks = [asyncio.create_task(self.run_engine(rank)) for rank in range(self.engines)]
        tasks.append(asyncio.create_task(self.kill_by_chance()))
        try:
            self.job.install(await self.job.start("writer-0"))
            source = MapSource(range(count), None)
            parts = output.OutputFolder(FolderStore(folder, UnsyncedFiles()), source)
            engines = RoleGroup("engine")
            mapper = mapping.Mapper(engines, "generate", parts, InlineExecutor(), self.slots)
            async with asyncio.timeout(2000 * self.call_s):
                while not mapper.is_done():
                    mapper.advance(may_block=False)
                    await asyncio.sleep(self.call_s / 10)
            mapper.close()
            return sorted(mapper.failed)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self.job.close()


@pytest.fixture(autouse=True)
async def clock(monkeypatch):
    clock = SimpleNamespace(monotonic=asyncio.get_running_loop().time)
    for module in (calls, display, input_batch, mapping):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.mark.parametrize(("engines", "slots"), [(1, 1), (1, 32), (2, 1), (2, 64), (16, 8)])
@pytest.mark.parametrize("killers", [[0], [99], [50, 51], list(range(5, 100, 15))])
async def test_a_killer_costs_three_deaths_and_no_other_input(engines, slots, killers, tmp_path):
    pool = Pool(engines, slots, killers=killers)
    assert await pool.map(100, tmp_path) == killers
    assert pool.deaths <= 3 * len(killers)


@pytest.mark.parametrize(("engines", "slots"), [(1, 1), (2, 8)])
@pytest.mark.parametrize("killers", [[0], [50, 51], [20, 99]])
async def test_a_killer_in_a_batch_costs_three_deaths_too(
    engines, slots, killers, tmp_path, monkeypatch
):
    monkeypatch.setattr(batches.Batches, "size", property(lambda _: 16, lambda *_: None), False)
    monkeypatch.setattr(batches, "_OVERDUE_S", 3)
    pool = Pool(engines, slots, killers=killers, call_s=0.2)
    assert await pool.map(100, tmp_path) == killers
    assert pool.deaths <= 3 * len(killers)


async def test_many_slow_suspects_cost_a_fourth_death_instead_of_hours(clock, tmp_path):
    pool = Pool(1, 256, killers=[200], call_s=60)
    began_at = clock.monotonic()
    assert await pool.map(600, tmp_path) == [200]
    assert pool.deaths == 4
    assert clock.monotonic() - began_at < 3600


async def test_a_killer_ends_a_gang_three_times(tmp_path):
    pool = Pool(4, 4, killers=[50])
    pool.is_gang = True
    assert await pool.map(100, tmp_path) == [50]
    assert pool.deaths == 3 * 4


async def test_neither_a_lost_host_nor_other_bad_inputs_add_deaths(tmp_path):
    pool = Pool(4, 4, killers=[150], kills=[2, 0])
    pool.raising_inputs = (149, 151, 152)
    assert await pool.map(200, tmp_path) == [149, 150, 151, 152]
    assert pool.deaths == 2 + 3


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("engines", "slots"), [(1, 1), (1, 4), (2, 4)])
async def test_engines_that_keep_dying_by_chance_cost_no_input(engines, slots, seed, tmp_path):
    rng = random.Random(seed)
    pool = Pool(engines, slots, kills=[rng.expovariate(1 / 3) for _ in range(1000)])
    assert await pool.map(50 * slots, tmp_path) == []
    assert pool.deaths > 6
