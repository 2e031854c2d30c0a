"""Register datasets, and ask for their versions, statistics and committed positions."""

import pytest

from runtime.control.shard_leases import messages
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import CallId, Reply
from runtime.errors import LeaseLost, MisuseError


class Master(ShardLeases):
    def ask(self, request, by="a-0.0"):
        """Return the answer, or else why the request waits."""
        effect, *self.wakeups = self.handle(request, CallId(by, 0), 0)
        return effect.value if isinstance(effect, Reply) else effect.why


@pytest.fixture
def master():
    master = Master()
    master.ask(messages.RegisterDataset("d", "facts", b"index", shards=1))
    return master


def test_one_process_scans_and_its_death_passes_the_turn_on(master):
    claim = messages.ClaimDataset("d", "other facts")
    assert master.ask(messages.ClaimDataset("d", "facts")) == "known"
    assert [master.ask(claim, by) for by in ("a-0.0", "a-1.0")] == ["yours", "taken"]
    for query in (messages.WaitForScan("d"), messages.DescribeDataset(dataset="d")):
        assert master.ask(query) == "a-0 reads the files of dataset 'd'"
    assert not master.handle_loss("a-2.0", "SIGKILL", 0)
    assert master.handle_loss("a-0.0", "SIGKILL", 0)
    assert master.ask(claim, "a-1.0") == "yours"


def test_ranks_wait_for_those_of_their_role_that_unpack_and_live(master):
    begin = messages.BeginUnpacking("d", "a", "facts")
    wait = messages.WaitForUnpacking("d", "a")
    for rank in range(3):
        master.ask(begin, f"a-{rank}.0")
    master.ask(messages.EndUnpacking("d", "a", "facts"), "a-0.0")
    assert not master.wakeups
    assert master.ask(wait) == "a-1 unpacks the files of dataset 'd'"
    assert master.ask(messages.WaitForUnpacking("d", "b")) is None

    assert master.handle_loss("a-1.0", "SIGKILL", 0)
    master.load(master.dump())
    assert master.ask(wait) == "a-2 unpacks the files of dataset 'd'"
    master.ask(messages.EndUnpacking("d", "a", "facts"), "a-2.0")
    assert master.wakeups
    assert master.ask(wait) is None


def test_a_rank_is_late_to_unpack_only_while_one_that_has_gone_on_lives(master):
    begin = messages.BeginUnpacking("d", "a", "facts")
    assert master.ask(begin, "a-0.0") is False
    master.ask(messages.EndUnpacking("d", "a", "facts"), "a-0.0")
    assert master.ask(begin, "a-1.0") is True
    assert master.ask(messages.BeginUnpacking("d", "a", "new facts"), "a-0.0") is False
    for process in ("a-0.0", "a-1.0"):
        master.handle_loss(process, "SIGKILL", 0)
    assert master.ask(begin, "a-0.1") is False


def test_only_living_ranks_of_one_round_must_agree(master):
    for facts, rank, turn in [("x", 0, "1"), ("y", 0, "1"), ("y", 1, "1"), ("z", 0, "2")]:
        master.ask(messages.ClaimDataset("d", facts, rank, turn))
    differing = messages.ClaimDataset("d", "x", 1, "2")
    with pytest.raises(MisuseError, match="ranks 0 and 1 register dataset 'd' with different"):
        master.ask(differing)
    master.handle_loss("a-0.0", "SIGKILL", 0)
    master.ask(differing, "a-1.0")


def test_only_an_index_of_other_facts_makes_a_new_version_and_ends_the_leases(master):
    lease = master.ask(messages.LeaseShard(0, dataset="d"))
    for facts, index, version in [("facts", b"same", 1), ("new", None, 1), ("new", b"new", 2)]:
        master.ask(messages.RegisterDataset("d", facts, index, shards=1))
        assert master.wakeups
        described = master.ask(messages.DescribeDataset("facts", dataset="d"))
        assert (described.version, described.index) == (version, index if version == 2 else None)
    with pytest.raises(MisuseError, match="was registered anew"):
        master.ask(messages.LeaseShard(0, dataset="d", version=1))
    with pytest.raises(MisuseError, match="no dataset 'e' is registered"):
        master.ask(messages.LeaseShard(0, dataset="e"))
    master.ask(messages.LeaseShard(0, dataset="d"))
    with pytest.raises(LeaseLost):
        master.ask(messages.AckShard(0, 0, lease.generation, dataset="d"))


def test_statistics_and_waits_follow_the_only_shard(master):
    def observe():
        statistics = master.ask(messages.GetLeaseStatistics(dataset="d"))
        is_free = master.ask(messages.WaitForFreeShard(1, dataset="d"), "a-1.0")
        return statistics.leased_shards, statistics.acked_shards, is_free

    assert master.ask(messages.AdvanceEpoch(dataset="d")) == 1
    assert observe() == (0, 0, True)
    lease = master.ask(messages.LeaseShard(1, dataset="d"))
    assert not master.wakeups
    assert observe() == (1, 0, "the last shards of 'd' are leased to a-0")
    master.ask(messages.AckShard(1, 0, lease.generation, dataset="d"))
    assert master.wakeups
    assert observe() == (0, 1, False)
