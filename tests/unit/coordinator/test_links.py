"""Which control plane a dataset asks: a coordinator, or the ledger of its own process."""

import queue
from logging.handlers import QueueHandler

import pytest

from runtime.coordinator import links
from runtime.coordinator.links import CoordinatorLink, OwnLink, link_to
from runtime.errors import MisuseError, PeerLostError
from tests.unit.coordinator.support import coordinator


def test_without_a_url_or_a_job_a_process_has_one_ledger_of_its_own():
    assert isinstance(link_to(None), OwnLink)
    assert link_to(None) is link_to("")


def test_all_ways_to_name_a_coordinator_share_one_link(monkeypatch):
    link = link_to("tcp://node1:7000")
    monkeypatch.setenv("COORDINATOR_URL", "http://node1:7000")
    assert link_to(None) is link
    assert link_to("node1:7001") is not link


def test_ranks_without_a_control_plane_know_each_other_but_share_no_leases(monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    link = OwnLink()
    assert link.members(1, "epoch 0", by_hand=False) == (["worker-0", "worker-1"], [])
    with pytest.raises(MisuseError, match="only in a job or at a coordinator"):
        link.ask("shard_leases", {"op": "lease"})


def test_a_worker_without_the_key_names_the_missing_file(key_file, monkeypatch):
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS", "10")
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "20")
    link = CoordinatorLink("127.0.0.1:0")  # Without a key it never dials.
    with pytest.raises(PeerLostError, match=r"not reached for 0\.02 s") as raised:
        link.ask("workers", {"op": "list"})
    link.close()
    assert str(key_file) in str(raised.value)


def test_a_worker_says_at_once_that_it_waits_for_the_key(key_file, monkeypatch):
    warnings = queue.SimpleQueue()
    monkeypatch.setattr(links.logger, "handlers", [QueueHandler(warnings)])
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "3600000")
    link = CoordinatorLink("127.0.0.1:0")
    link.submit("workers", {"op": "list"})
    try:
        warning = warnings.get(timeout=30).getMessage()
    finally:
        link.close()
    assert warning.startswith(f"{key_file}: No such file or directory; waiting up to 3600 s")


@pytest.mark.may_block
async def test_datasets_are_read_as_the_worker_that_has_registered():
    async with coordinator() as run:
        _, leaving, _ = await run.register_all(3)
        link = link_to(run.url)
        assert (link.rank, link.world) == (2, 3)
        await leaving.deregister()
        ids, absent = link.members(2, "epoch 0", by_hand=False)
    assert ids == ["worker-0", "worker-1", "worker-2"]
    assert absent == ["worker-1"]
