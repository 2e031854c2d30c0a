"""Which side groups a receiver keeps."""

from types import SimpleNamespace

import pytest

from runtime.weights.control.messages import Participant, SideGroupSpec
from runtime.weights.receive import connections


class IdleGroup:
    def __init__(self, spec, device, stall_timeout_s):
        self.is_open = True

    def close(self, reason):
        self.is_open = False


@pytest.fixture
def kept(monkeypatch):
    monkeypatch.setattr(connections, "SideGroup", IdleGroup)
    return connections.SourceConnections()


def join(kept, group_id, peer):
    return kept.join_group(SideGroupSpec(group_id, (Participant(peer, "", ""),)), None, 1)


def test_a_new_group_replaces_that_of_its_members_or_else_the_one_unused_for_longest(kept):
    groups = [join(kept, "1", "a"), join(kept, "2", "b"), join(kept, "3", "b")]
    assert [group.is_open for group in groups] == [True, False, True]
    assert join(kept, "1", "a") is groups[0]
    join(kept, "4", "c")
    assert [group.is_open for group in groups] == [True, False, False]


def test_the_group_with_all_senders_outlasts_those_with_peer_replicas(kept):
    senders = tuple(Participant(f"trainer-{rank}", "", "") for rank in range(4))
    with_senders = kept.join_group(SideGroupSpec("senders", senders), None, 1)
    with_peers = [join(kept, peer, peer) for peer in "abc"]
    assert with_senders.is_open
    assert [group.is_open for group in with_peers] == [False, False, True]


def test_a_group_is_reused_only_while_all_its_ends_are_open(kept):
    join(kept, "1", "a")
    second = join(kept, "2", "b")
    assert kept.find_open_group([]) == "2"
    assert kept.find_open_group([SimpleNamespace(open_groups=["1"])]) == "1"
    kept.drop_peers(["b"])
    assert not second.is_open
    assert [kept.is_connected_to(peer) for peer in "ab"] == [True, False]
    kept.close()
    assert kept.find_open_group([]) == ""
