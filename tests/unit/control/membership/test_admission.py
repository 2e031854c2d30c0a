"""Let hosts and roles into a job, and refuse those that do not fit."""

from types import SimpleNamespace

import pytest

from runtime.control.membership.scheduling import placement, reservations
from runtime.errors import MisuseError
from tests.unit.control.rig import STOPPED, Rig, end_of, ops, role, spread


def test_a_job_begins_once_and_a_lost_host_cannot_register_again():
    rig = Rig(role("w", 1), nodes=[{}, {}])
    with pytest.raises(MisuseError, match="has begun already"):
        rig.tell(op="begin", roles=[], nodes=[], settings={}, address="a")
    rig.loses(1)
    with pytest.raises(MisuseError, match="host h1 was declared lost"):
        rig.tell("agent-1", op="agent", node=1, address="a")


def test_a_job_with_too_few_hosts_fails_at_its_deadline_and_takes_no_more():
    rig = Rig(role("w", 1), fewest=2, most=2, join_timeout_s=30.0)
    assert rig.first == []
    assert end_of(rig.waits())["reason"] == "1 of 2 hosts have come within 30 s: h0"
    assert rig.now == 130
    with pytest.raises(MisuseError, match="the job is"):
        rig.joins("late")


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_job_with_enough_hosts_waits_for_the_rest_until_its_last_call(is_complete):
    rig = Rig(role("w", 1), fewest=1, most=2, last_call_s=5.0)
    assert rig.first == []
    assert ops(rig.joins("h1") if is_complete else rig.waits()) == ["start"]
    assert rig.now == (100 if is_complete else 105)


def test_hosts_of_one_name_are_numbered():
    rig = Rig(role("w", 1))
    for number in (1, 2):
        rig.joins("h0")
        assert rig.said[-1] == f"host h0+{number} has joined; the job has {number + 1} hosts"


def test_an_existing_role_is_accepted_only_if_all_exist_and_the_caller_allows_it():
    rig = Rig(role("w", 1), role("leaving", 1))
    assert rig.adds(role("w", 1), exist_ok=True) == []
    assert [answer.value for answer in rig.answers] == [None]
    rig.tell(op="remove", role="leaving")
    for names, exist_ok, words in [
        (["w"], False, "has a role 'w' already"),
        (["w", "new"], True, "has a role 'w' already"),
        (["driver"], True, "programs that drive the job"),
        (["leaving"], True, "is being removed"),
    ]:
        with pytest.raises(MisuseError, match=words):
            rig.adds(*(role(name, 1) for name in names), exist_ok=exist_ok)
    rig.exits("leaving-0", **STOPPED)
    assert ops(rig.adds(role("leaving", 1))) == ["start"]


def test_a_host_with_the_rank_of_another_replaces_it():
    rig = Rig(role("w", 1), nodes=[{"order": 0}, {"order": 1}])
    rig.joins("new", order=1)
    assert [node.state for node in rig.machine._job.nodes] == ["up", "lost", "up"]


@pytest.mark.parametrize("is_held", [False, True])
def test_a_program_takes_the_rank_of_one_that_has_left_but_never_that_of_the_owner(is_held):
    def attach(owner=False):
        rig.tell(op="attach", host="h0", owner=owner)
        return rig.answers[0].value

    rig = Rig(role("w", 1), held=is_held)
    first = attach(owner=is_held)
    assert [first["name"], attach()["name"]] == ["driver-0", "driver-1"]
    rig.tell(first["peer"], op="leave", final=True)
    assert attach()["name"] == ("driver-2" if is_held else "driver-0")


def test_a_new_master_is_announced():
    rig = Rig(role("w", 1), nodes=[{}, {}])
    for number in (1, 0):
        rig.tell(f"agent-{number}", op="moved")
        assert rig.said[-1] == f"the master is on h{number} now"


def test_a_job_ends_when_its_last_driver_is_removed():
    rig = Rig(role("w", 1), role("server", 1, driver=False))
    rig.tell(op="remove", role="w")
    rig.exits("w-0", **STOPPED)
    assert not rig.ask("role states")["is_running"]


def test_node_ranks_differ_only_if_both_are_given():
    nodes = [SimpleNamespace(order=order) for order in (None, 0, 1)]
    pairs = [
        (new.order, old.order)
        for new in nodes
        for old in nodes
        if placement._has_other_node_rank(new, old)
    ]
    assert pairs == [(0, 1), (1, 0)]


@pytest.mark.parametrize(("hosts", "is_on_gpus"), [(["h0"], False), (["h1"], True), ([], True)])
def test_a_cluster_is_on_gpus_if_its_own_hosts_have_some(hosts, is_on_gpus):
    job = Rig(role("w", 1), nodes=[{}, {"devices": ["0"]}]).machine._job
    cluster = SimpleNamespace(use_gpus=None, hosts=hosts)
    assert reservations._is_on_gpus(job, cluster) == is_on_gpus


def test_an_elastic_rank_can_take_the_last_slot_of_a_host():
    job = Rig(spread("w"), spread("other")).machine._job
    moving = job.roles["w"].actors[:1]
    host = SimpleNamespace(slots=1, workers=0)
    assert placement._has_slots_for_elastic_ranks(job, moving, host, [])
    assert not placement._has_slots_for_elastic_ranks(job, moving, host, ["other"])
