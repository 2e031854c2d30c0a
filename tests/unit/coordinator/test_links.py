"""Which control plane a dataset asks: a coordinator, or the ledger of its own process."""

import asyncio
import queue
from logging.handlers import QueueHandler

import pytest

from runtime.base import waits
from runtime.control.shard_leases.messages import LeaseShard
from runtime.coordinator import connection
from runtime.coordinator.links import CoordinatorLink, InProcessLink, get_link
from runtime.coordinator.messages import ListRanks
from runtime.errors import MisuseError, PeerLostError
from tests.unit.calls.support import until
from tests.unit.coordinator.support import coordinator


def test_without_a_url_or_a_job_a_process_has_one_ledger_of_its_own():
    assert isinstance(get_link(None), InProcessLink)
    assert get_link(None) is get_link("")


def test_all_ways_to_name_a_coordinator_share_one_link(monkeypatch):
    link = get_link("tcp://node1:7000")
    monkeypatch.setenv("COORDINATOR_URL", "http://node1:7000")
    assert get_link(None) is link
    assert get_link("node1:7001") is not link


def test_ranks_without_a_control_plane_know_each_other_but_share_no_leases(monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    link = InProcessLink()
    assert link.list_members(1, "epoch 0", has_added_workers=False) == (
        ["worker-0", "worker-1"],
        [],
    )
    with pytest.raises(MisuseError, match="only in a job or at a coordinator"):
        link.ask(LeaseShard(dataset="d", epoch=0))


def test_a_worker_without_the_key_names_the_missing_file(key_file, monkeypatch):
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS", "10")
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "20")
    link = CoordinatorLink("127.0.0.1:0")  # Without a key it never dials.
    with pytest.raises(PeerLostError, match=r"not reached for 0\.02 s") as raised:
        link.ask(ListRanks())
    link.close()
    assert str(key_file) in str(raised.value)


def test_a_worker_says_at_once_that_it_waits_for_the_key(key_file, monkeypatch):
    warnings = queue.SimpleQueue()
    monkeypatch.setattr(connection.logger, "handlers", [QueueHandler(warnings)])
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "3600000")
    link = CoordinatorLink("127.0.0.1:0")
    link.submit(ListRanks())
    try:
        warning = warnings.get(timeout=30).getMessage()
    finally:
        link.close()
    assert warning.startswith(f"{key_file}: No such file or directory; waiting up to 3600 s")


@pytest.mark.may_block
async def test_datasets_are_read_as_the_worker_that_has_registered():
    async with coordinator() as run:
        _, leaving, _ = await run.register_all(3)
        link = get_link(run.url)
        assert (link.rank, link.world_size) == (2, 3)
        await leaving.deregister()
        ids, absent = link.list_members(2, "epoch 0", has_added_workers=False)
    assert ids == ["worker-0", "worker-1", "worker-2"]
    assert absent == ["worker-1"]


@pytest.mark.may_block
async def test_the_members_are_listed_only_when_all_ranks_have_registered():
    def list_awaited():
        return [wait.what for wait in waits.list_open_waits()]

    async with coordinator() as run:
        await run.make_worker(rank=0, world_size=2).register_worker()
        link = get_link(run.url)
        listing = asyncio.create_task(asyncio.to_thread(link.list_members, 0, "epoch 0", False))
        await until(lambda: "all ranks to register at the coordinator" in list_awaited())
        await run.make_worker(rank=1, world_size=2).register_worker()
        assert await listing == (["worker-0", "worker-1"], [])
