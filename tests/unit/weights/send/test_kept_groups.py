"""Which side groups a source keeps. Real groups would need a process for each receiver."""

import pytest
import torch

from runtime.weights.control.messages import SideGroupSpec
from runtime.weights.send import kept_groups
from runtime.weights.send.kept_groups import MAX_IDLE_GROUPS, KeptGroups


class FakeGroup:
    def __init__(self, spec, device, stall_timeout_s, use_nccl_helper):
        self.is_open = True

    def close(self, reason):
        self.is_open = False


@pytest.fixture
def groups(monkeypatch):
    monkeypatch.setattr(kept_groups, "SideGroup", FakeGroup)
    return KeptGroups()


def use(groups, group_id, *receivers):
    return groups.find_or_open(SideGroupSpec(group_id, ()), receivers, torch.device("cpu"), 30)


def test_the_longest_unused_idle_groups_are_closed_but_no_busy_one(groups):
    made = [use(groups, f"g{rank}", f"r{rank}") for rank in range(MAX_IDLE_GROUPS + 3)]
    assert use(groups, "g1", "r1") is made[1]
    groups.close_idle_beyond_limit(busy_receivers=["r0"])
    assert [rank for rank, group in enumerate(made) if not group.is_open] == [2, 3]
    assert groups.list_open("r0") == ("g0",)
    assert groups.list_open("r2") == ()


def test_a_new_group_of_a_receiver_replaces_its_old_one(groups):
    old = use(groups, "old", "r0", "r1")
    other = use(groups, "other", "r2")
    use(groups, "new", "r1")
    assert not old.is_open
    assert other.is_open
    assert groups.list_open("r0") == ()


def test_a_group_that_has_closed_itself_is_not_offered(groups):
    use(groups, "broken", "r0").close("a member has died")
    assert groups.list_open("r0") == ()
