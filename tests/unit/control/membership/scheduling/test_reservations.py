"""Test the reservations of clusters. The rig copies the state after each step."""

import random
from collections import Counter

import pytest

from runtime.control.membership.reservation_messages import ReleaseReservation
from runtime.control.membership.state import make_reservation_topic
from runtime.control.state_machine import Changed
from runtime.errors import Closed, MisuseError, ResourceInsufficientError
from tests.unit.control.membership.scheduling.reserving import (
    find_nodes,
    let_hosts_join,
    reserve,
    send,
)
from tests.unit.control.rig import KILLED, STOPPED, Rig, role, spread

TWO = {"devices": ["0", "1"]}
FOUR = {"devices": ["4", "5", "6", "7"]}


def job_on(*nodes):
    """Make a job whose two drivers hold no GPUs."""
    return Rig(role("main", 2, "one"), nodes=list(nodes))


def add_group(rig, key, name, bundles, share=1):
    description = role(name, len(bundles), "one", 0, driver=False, accelerator=share)
    rig.adds(description | {"reservation": key, "bundles": bundles})


def where(rig, name):
    return [place for place in rig.where().split() if place.startswith(f"{name}-")]


def test_a_role_gets_no_gpu_that_is_reserved_and_a_reservation_none_of_a_role():
    rig = job_on(FOUR)
    assert reserve(rig, "a", [1]) == [(0, "4")]
    rig.adds(role("judge", 1, accelerator=1))
    assert reserve(rig, "b", [2]) == [(0, "67")]
    add_group(rig, "a", "group", [0])
    assert where(rig, "judge") + where(rig, "group") == ["judge-0@h0:5", "group-0@h0:4"]
    with pytest.raises(ResourceInsufficientError, match="a holds 1, b holds 2, judge holds 1"):
        rig.adds(role("more", 1, accelerator=0.25))


def test_a_reservation_is_made_whole_or_not_at_all():
    rig = job_on(TWO, TWO)
    with pytest.raises(ResourceInsufficientError) as caught:
        reserve(rig, "a", [2, 2, 1])
    assert str(caught.value) == (
        "no room for a (nodes with [2, 2, 1] bundles of 1 GPU); "
        "free are: h0 (accelerator = 2), h1 (accelerator = 2)"
    )
    assert reserve(rig, "b", [2, 2]) == [(0, "01"), (1, "01")]


def test_nodes_are_spread_over_the_hosts_unless_hosts_are_named():
    rig = job_on(FOUR, FOUR, FOUR, FOUR | {"spare": True})
    assert reserve(rig, "a", [1, 0, 1]) == [(0, "4"), (2, "4")]
    assert reserve(rig, "b", [1]) == [(1, "4")]
    assert reserve(rig, "c", [1, 1], hosts=["h2"]) == [(2, "5"), (2, "6")]
    with pytest.raises(ResourceInsufficientError, match="the job has h0, h1, h2, not h3"):
        reserve(rig, "d", [1], hosts=["h3"], wait=True)


def test_gpu_ids_count_the_gpus_that_a_host_shows():
    rig = job_on(FOUR)
    assert reserve(rig, "a", [2], gpu_ids=[[3, 0]]) == [(0, "74")]
    for gpu_id in (3, 4):
        with pytest.raises(ResourceInsufficientError, match=rf"at gpu_ids=\[\[{gpu_id}\]\]"):
            reserve(rig, f"b{gpu_id}", [1], gpu_ids=[[gpu_id]])


def test_without_gpus_bundles_are_only_places():
    rig = job_on({})
    assert reserve(rig, "a", [3]) == [(0, "")]
    add_group(rig, "a", "one", [0, 1, 2], share=0)
    add_group(rig, "a", "other", [0, 1, 2], share=0)
    assert len(where(rig, "one")) == len(where(rig, "other")) == 3
    with pytest.raises(ResourceInsufficientError, match=r"free are: h0 \(nothing\)"):
        reserve(rig, "b", [1], use_gpus=True)


def test_fractions_fill_a_gpu_before_the_next_and_share_it_with_roles():
    rig = job_on(TWO)
    assert reserve(rig, "thirds", [4], gpus_per_bundle=1 / 3) == [(0, "0001")]
    rig.adds(role("judge", 1, accelerator=2 / 3))
    assert where(rig, "judge") == ["judge-0@h0:1"]
    with pytest.raises(ResourceInsufficientError, match=r"\[1\] bundles of 0\.1 GPU"):
        reserve(rig, "more", [1], gpus_per_bundle=0.1)


def test_bundles_for_nccl_never_share_a_gpu_with_each_other():
    rig = job_on(TWO)
    with pytest.raises(ResourceInsufficientError, match="on different GPUs as NCCL needs them"):
        reserve(rig, "three", [2, 1], gpus_per_bundle=0.25, apart=True)
    for key in "ab":
        assert reserve(rig, key, [2], gpus_per_bundle=0.5, apart=True) == [(0, "01")]


def test_a_request_waits_for_room_and_holds_nobody_up():
    rig = job_on(TWO)
    reserve(rig, "a", [1])
    assert reserve(rig, "b", [2], wait=True) is None
    assert "a holds 1" in rig.ask("placed", key="b")
    assert reserve(rig, "c", [1]) == [(0, "1")]
    send(rig, ReleaseReservation("a"))
    assert find_nodes(rig, "b") is None
    send(rig, ReleaseReservation("c"))
    assert find_nodes(rig, "b") == [(0, "01")]


@pytest.mark.parametrize("wait", [True, False])
def test_what_can_never_fit_a_job_on_one_machine_is_refused_at_once(wait):
    with pytest.raises(ResourceInsufficientError, match=r"h0 \(accelerator = 2\)$"):
        reserve(job_on(TWO), "a", [4], wait=wait)


def test_a_request_gets_the_gpus_of_a_host_that_joins():
    rig = job_on({})
    let_hosts_join(rig)
    reserve(rig, "a", [2], use_gpus=True, wait=True)
    rig.joins("late", **TWO)
    assert find_nodes(rig, "a") == [(1, "01")]


@pytest.mark.parametrize("how", ["kept", "lost"])
def test_a_cluster_does_not_take_to_cpus_when_the_gpus_are_out_of_its_reach(how):
    rig = job_on({}, TWO | {"role": "rollout"} if how == "kept" else TWO)
    if how == "lost":
        rig.loses(1)
    words = "kept for the role rollout" if how == "kept" else r"free are: h0 \(nothing\)$"
    with pytest.raises(ResourceInsufficientError, match=words):
        reserve(rig, "a", [1])
    assert reserve(rig, "b", [1], use_gpus=False) == [(0, "")]


def test_a_request_stops_waiting_when_a_host_that_it_names_is_lost():
    rig = job_on(TWO, TWO)
    let_hosts_join(rig)
    assert reserve(rig, "a", [3], hosts=["h1"], wait=True) is None
    effects = rig.machine.handle_loss("agent-1", "host unreachable", rig.now)
    assert Changed(make_reservation_topic("a")) in effects
    with pytest.raises(ResourceInsufficientError, match="the job has h0, not h1"):
        find_nodes(rig, "a")


def test_a_request_that_is_released_while_it_waits_is_never_granted():
    rig = job_on(TWO)
    reserve(rig, "a", [2])
    reserve(rig, "b", [2], wait=True)
    send(rig, ReleaseReservation("b"))
    send(rig, ReleaseReservation("a"))
    with pytest.raises(Closed, match="b was released"):
        find_nodes(rig, "b")
    assert rig.ask("hosts")[0]["free"] == {"accelerator": 2}
    assert rig.ask("reservations") == []  # Those of clusters are not listed.


@pytest.mark.parametrize("how", [KILLED, {"code": 0, "signal": 0, "cause": "exit 0"}])
def test_a_group_ends_with_its_owner_and_keeps_its_gpus_until_it_has_ended(how):
    rig = job_on(TWO)
    reserve(rig, "a", [2])
    add_group(rig, "a", "group", [0])
    reserve(rig, "b", [1], by="main-1", wait=True)
    rig.exits("main-0", **how)
    assert find_nodes(rig, "b") == [(0, "1")]

    # As the owner's successor would, this asks without `wait`, and still is not refused.
    assert reserve(rig, "c", [1], by="main-1") is None
    assert reserve(rig, "late", [1], by="main-1") is None
    assert rig.machine._job.find_actor("group-0").desired == "stop"
    rig.exits("group-0", **STOPPED)
    assert find_nodes(rig, "c", wait=False) == [(0, "0")]
    with pytest.raises(ResourceInsufficientError, match="b holds 1, c holds 1"):
        find_nodes(rig, "late", wait=False)


def test_a_worker_of_a_group_does_not_wait_for_a_host_to_join():
    rig = Rig(role("main", 1, "one"), nodes=[TWO, TWO], join_timeout_s=600)
    reserve(rig, "a", [1, 1])
    add_group(rig, "a", "group", [0, 1])
    rig.loses(1)
    members = rig.ask("status")["members"]
    states = {member["name"]: member["state"] for member in members}
    assert states["group-1"] == "failed"
    assert rig.machine._job.find_actor("group-0").desired == "run"
    assert rig.machine.get_deadline() is None


def test_workers_of_a_lost_host_are_not_moved_onto_reserved_gpus():
    rig = Rig(spread("main", "one"), role("judge", 1, "one", accelerator=2), nodes=[TWO, TWO, FOUR])
    reserve(rig, "a", [2], hosts=["h1"], by="main-1")
    reserve(rig, "b", [1], hosts=["h2"], by="main-1")
    rig.loses(0)
    assert where(rig, "judge") == ["judge-0@h2:5:6"]


def test_a_group_cannot_start_without_its_bundles():
    rig = job_on(TWO, TWO)
    reserve(rig, "a", [1, 1])
    with pytest.raises(Closed, match="the cluster of group is shut down"):
        rig.adds(role("group", 2, reservation="a"))
    rig.loses(1)
    with pytest.raises(ResourceInsufficientError, match="host h1 is lost"):
        add_group(rig, "a", "group", [0, 1])


def test_wrong_entries_change_nothing():
    rig = job_on(TWO)
    reserve(rig, "a", [1])
    before = rig.machine.dump()
    with pytest.raises(MisuseError, match="there is a reservation a already"):
        reserve(rig, "a", [1])
    with pytest.raises(ResourceInsufficientError, match="not h9"):
        reserve(rig, "b", [1], hosts=["h9"])
    assert rig.machine.dump() == before


@pytest.mark.parametrize("seed", range(10))
def test_no_gpu_is_ever_given_out_more_than_whole(seed):
    chance = random.Random(seed)
    rig = job_on(TWO, FOUR)
    let_hosts_join(rig)  # so that every request may wait
    role_shares = {}
    granted = 0
    for step in range(40):
        share = chance.choice([0.25, 0.5, 1])
        status = rig.ask("status")
        keys = list(rig.machine._job.reservations)
        roles = [one for one in status["members"] if one["role"] != "main"]
        action = chance.choice(["reserve", "add", "release", "remove"])
        if action == "reserve":
            counts = [chance.randint(1, 3) for _ in range(chance.randint(1, 2))]
            reserve(rig, f"k{step}", counts, gpus_per_bundle=share, wait=True)
        elif action == "add":
            role_shares[f"r{step}"] = share
            rig.adds(role(f"r{step}", 1, "one", driver=False, accelerator=share), wait=True)
        elif action == "release" and keys:
            send(rig, ReleaseReservation(chance.choice(keys)))
        elif action == "remove" and roles:
            member = chance.choice(roles)
            rig.tell(op="remove", role=member["role"])
            rig.exits(member["name"], **STOPPED)

        status = rig.ask("status")
        held = Counter()
        for member in status["members"]:
            for device in member["devices"]:
                held[member["node"], device] += role_shares[member["role"]]
        for reservation in rig.machine._job.reservations.values():
            for bundle in reservation.bundles:
                for device in bundle.devices:
                    held[bundle.node, device] += bundle.amounts["accelerator"]
        assert max(held.values(), default=0) <= 1, (step, held)
        granted += bool(held)
    assert granted
