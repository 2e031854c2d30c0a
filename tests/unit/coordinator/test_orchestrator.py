"""`TrainingOrchestrator`, at a real coordinator in the same process."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from runtime import MisuseError, Timeout, TrainingOrchestrator
from runtime.calls import identity
from runtime.control import service
from runtime.errors import BarrierBroken
from tests.unit.coordinator.support import coordinator

# Closing a link waits for its thread.
pytestmark = pytest.mark.may_block

UNUSED_URL = "tcp://127.0.0.1:0"
"""For orchestrators that never connect."""


def test_what_is_not_given_comes_from_the_variables(monkeypatch):
    monkeypatch.setenv("COORDINATOR_URL", UNUSED_URL)
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    worker = TrainingOrchestrator()
    assert (worker.worker_id, worker.rank, worker.world_size) == ("worker-2", 2, 4)
    monkeypatch.setenv("WORKER_ID", "pod-a")
    assert TrainingOrchestrator().worker_id == "pod-a"
    worker = TrainingOrchestrator("mine", world_size=8, rank=0)
    assert (worker.worker_id, worker.rank, worker.world_size) == ("mine", 0, 8)


def test_ranks_that_the_program_has_formed_count_unless_the_run_is_larger(monkeypatch):
    group = SimpleNamespace(get_rank=lambda: 1, get_world_size=lambda: 2)
    monkeypatch.setattr(identity, "get_torch_distributed", lambda: group)
    worker = TrainingOrchestrator(coordinator_url=UNUSED_URL)
    assert (worker.worker_id, worker.rank, worker.world_size) == ("worker-1", 1, 2)
    worker = TrainingOrchestrator(coordinator_url=UNUSED_URL, world_size=4)
    assert (worker.rank, worker.world_size) == (None, 4)


@pytest.mark.parametrize("wrong", [{"rank": -1}, {"rank": "0"}, {"world_size": 0}])
def test_a_wrong_rank_or_world_size_is_refused_at_once(wrong):
    with pytest.raises(MisuseError, match="an integer"):
        TrainingOrchestrator("a", UNUSED_URL, **wrong)


async def test_a_barrier_before_the_registration_is_refused():
    with pytest.raises(MisuseError, match=r"await register_worker\(\) first"):
        await TrainingOrchestrator("a", UNUSED_URL).wait_barrier("saved")


async def test_workers_without_id_and_rank_get_different_ones():
    async with coordinator() as run:
        first = run.make_worker(world_size=2)
        second = run.make_worker()
        assert await first.register_worker() != await second.register_worker()
        assert (first.rank, first.world_size) == (0, 2)
        assert (second.rank, second.world_size) == (1, 2)


async def test_a_barrier_holds_each_worker_until_all_have_come():
    async with coordinator() as run:
        first, second = await run.register_all(2)
        with pytest.raises(Timeout):
            await first.wait_barrier("saved", timeout=0.01)
        await asyncio.gather(first.wait_barrier("saved"), second.wait_barrier("saved"))


async def test_a_worker_that_deregisters_breaks_barriers_until_it_registers_again():
    async with coordinator() as run:
        first, second = await run.register_all(2)
        await second.deregister()
        with pytest.raises(BarrierBroken, match="worker-1: left"):
            await first.wait_barrier("saved")
        await second.register_worker()
        await asyncio.gather(first.wait_barrier("saved"), second.wait_barrier("saved"))


async def test_all_see_what_a_worker_has_registered_and_how_far_it_is():
    async with coordinator() as run:
        worker = run.make_worker("a", world_size=2)
        await worker.register_worker(gpu_count=8, metadata={"lr": np.float32(0.5)})
        await worker.heartbeat(step=1, epoch=0)
        await worker.heartbeat(step=np.int64(2), state="training")
        first, second = await run.make_worker().workers()
    assert (first["worker_id"], first["state"], first["gpu_count"]) == ("a", "running", 8)
    assert first["metadata"] == {"lr": 0.5}
    assert first["heartbeat"] == {"step": 2, "epoch": 0, "state": "training"}
    assert second == {"rank": 1, "state": "expected", "heartbeat": {}}


async def test_the_latest_checkpoint_is_the_last_one_told_and_outlives_the_run():
    async with coordinator() as run:
        (worker,) = await run.register_all(1)
        assert await worker.latest_checkpoint() is None
        await worker.notify_checkpoint(200, "/checkpoints/200")
        await worker.notify_checkpoint(100, Path("/checkpoints/100"), 7, {"loss": 0.5})
        await worker.deregister()
        _, of_next_run = await run.register_all(2)
        latest = await of_next_run.latest_checkpoint()
    assert latest[:5] == (100, "/checkpoints/100", 7, {"loss": 0.5}, "worker-0")


async def test_a_heartbeat_before_the_registration_is_warned_of_once(caplog):
    async with coordinator() as run:
        punctual, early = run.make_worker("punctual"), run.make_worker("early")
        await punctual.register_worker()
        await punctual.heartbeat(step=1)
        await early.heartbeat(step=1)
        await early.heartbeat(step=2)
    [warning] = caplog.messages
    assert "early has sent a heartbeat, but is not registered" in warning


async def test_a_living_worker_whose_id_is_taken_says_so(caplog, monkeypatch):
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS", "20")
    # A heartbeat that is under way at the disconnection gets no answer, which delays the warning.
    monkeypatch.setattr(service, "_DISCONNECT_DELAY_S", 60.0)
    async with coordinator() as run, asyncio.timeout(30):
        first, second = run.make_worker("twin"), run.make_worker("twin")
        await first.register_worker()
        await second.register_worker()
        await second.wait_barrier("alone")
        while not caplog.messages:  # noqa: ASYNC110 - the heartbeat's thread writes the log
            await asyncio.sleep(0.01)
    [warning] = caplog.messages
    assert "registered as twin; give each worker an id of its own" in warning
