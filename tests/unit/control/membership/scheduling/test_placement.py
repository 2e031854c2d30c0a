"""Test where each way to ask for room ends up, on the same hosts and beside the other ways."""

import pytest

from runtime.control.membership.messages import RemoveRole
from runtime.control.membership.records import TemporaryOptions
from runtime.control.membership.reservation_messages import AddReservation, ReleaseReservation
from runtime.control.membership.temporary_role_messages import AddTemporaryRole
from tests.unit.control.membership.scheduling.reserving import (
    let_hosts_join,
    reserve,
    send,
)
from tests.unit.control.rig import KILLED, Rig, role, spread

STRATEGIES = ["pack", "spread", "strict_pack", "strict_spread"]
WAYS = ["added role", "temporary role", "cluster", *STRATEGIES]


def host(device_count, **more):
    return {"devices": [str(number) for number in range(device_count)], **more}


def job_on(*nodes):
    """Make a job whose driver runs on h0, and holds no devices."""
    rig = Rig(role("main", 1, "one"), nodes=list(nodes))
    let_hosts_join(rig)
    return rig


def ask_for(rig, way, name, count=1, share=1):
    """Ask for `count` places with a `share` of a device each, and wait if there is no room."""
    needs = {"accelerator": share}
    description = role(name, count, "one", driver=False)
    if way == "added role":
        rig.adds(description | needs, wait=True)
    elif way == "temporary role":
        send(rig, AddTemporaryRole(description, b"", TemporaryOptions(needs=needs)))
    elif way == "cluster":
        reserve(rig, name, [1] * count, gpus_per_bundle=share, wait=True)
    else:
        send(rig, AddReservation(name, [needs] * count, way))


def places_of(rig, name):
    """Return the host and the devices of each worker or bundle. The text is empty if it waits."""
    job = rig.machine._job
    holders = [actor for actor in job.iter_actors() if actor.role.split(".")[0] == name]
    if name in job.reservations:
        holders = [bundle for bundle in job.reservations[name].bundles if bundle.node is not None]
    return " ".join(f"h{holder.node}:{''.join(holder.devices)}" for holder in holders)


def test_roles_of_the_launch_get_their_kept_hosts_and_no_spare():
    roles = [role(name, 2, accelerator=1) for name in ("trainer", "rollout")]
    rig = Rig(*roles, nodes=[host(1), host(2, role="rollout"), host(2, spare=True), host(2)])
    assert places_of(rig, "trainer") == "h0:0 h3:0"
    assert places_of(rig, "rollout") == "h1:0 h1:1"


@pytest.mark.parametrize(
    ("way", "wholes", "halves"),
    [
        ("added role", "h1:0 h1:1", "h2:0 h2:0 h2:1"),
        ("temporary role", "h1:0 h2:0", "h0:0 h1:1 h2:1"),
        ("cluster", "h0:0 h1:0", "h2:0 h0:1 h1:1"),
        ("pack", "h1:0 h1:1", "h2:0 h2:0 h2:1"),
        ("spread", "h0:0 h2:0", "h0:1 h1:0 h2:1"),
        ("strict_pack", "h1:0 h1:1", "h2:0 h2:0 h2:1"),
        ("strict_spread", "h0:0 h1:0", "h0:1 h1:1 h2:0"),
    ],
)
def test_each_way_has_its_order_of_hosts(way, wholes, halves):
    rig = job_on(host(4), host(2), host(3))
    ask_for(rig, way, "wholes", 2)
    ask_for(rig, way, "halves", 3, share=0.5)
    assert (places_of(rig, "wholes"), places_of(rig, "halves")) == (wholes, halves)


@pytest.mark.parametrize("way", WAYS)
def test_no_way_takes_a_spare_or_a_lost_host_and_each_takes_one_that_joins(way):
    rig = job_on(host(1), host(1))
    rig.loses(1)
    rig.joins("h2", **host(1, spare=True))
    ask_for(rig, way, "first")
    ask_for(rig, way, "second")
    assert (places_of(rig, "first"), places_of(rig, "second")) == ("h0:0", "")
    rig.joins("h3", **host(1))
    assert places_of(rig, "second") == "h3:0"


@pytest.mark.parametrize("way", WAYS)
def test_no_way_takes_a_kept_host_or_the_spare_that_has_replaced_it(way):
    rig = job_on(host(1), host(1, role="rollout"), host(1, spare=True))
    ask_for(rig, way, "first")
    ask_for(rig, way, "second")
    assert (places_of(rig, "first"), places_of(rig, "second")) == ("h0:0", "")
    rig.loses(1)
    assert places_of(rig, "second") == ""


@pytest.mark.parametrize("way", WAYS)
def test_what_waits_gets_a_new_host_before_an_elastic_role_restarts_to_grow(way):
    rig = Rig(spread("main", nnodes=(1, 2), accelerator=1), nodes=[host(1)])
    let_hosts_join(rig)
    ask_for(rig, way, "waiter")
    changes = rig.joins("h1", **host(1))
    assert places_of(rig, "waiter") == "h1:0"
    assert [change for change in changes if change["role"] == "main"] == []


def test_a_host_that_replaces_the_owner_of_a_reservation_starts_no_role_in_that():
    rig = Rig(spread("main", "one"), nodes=[host(0, order=0), host(0, order=1)])
    send(rig, AddReservation("k", [{"accelerator": 1}]), by="main-1")
    send(rig, AddTemporaryRole(role("inside", 1, "one", reservation="k"), b""))
    rig.joins("h2", **host(1, order=1))
    assert rig.ask("describe role", name="inside.1")["cause"] == "its reservation was released"


def test_a_kept_host_is_used_by_who_names_it():
    rig = job_on(host(2), host(2, role="rollout"))
    reserve(rig, "cluster", [1], hosts=["h1"])
    options = TemporaryOptions(needs={"accelerator": 1}, host="h1")
    send(rig, AddTemporaryRole(role("temporary", 1, "one"), b"", options))
    assert (places_of(rig, "cluster"), places_of(rig, "temporary")) == ("h1:0", "h1:1")


@pytest.mark.parametrize("holder", WAYS[:4])
@pytest.mark.parametrize("way", WAYS[:4])
def test_each_way_fills_the_device_that_another_has_begun(holder, way):
    rig = job_on(host(2))
    ask_for(rig, holder, "held", share=0.5)
    ask_for(rig, way, "whole")
    ask_for(rig, way, "large", share=0.75)
    ask_for(rig, way, "half", share=0.5)
    assert [places_of(rig, name) for name in ("whole", "large", "half")] == ["h0:1", "", "h0:0"]


def test_room_goes_to_those_that_wait_by_their_kind_and_then_by_their_age():
    rig = job_on(host(1))
    ask_for(rig, "pack", "holder")
    ways = {"added": "added role", "cluster": "cluster", "temporary": "temporary role"}
    ways |= {"older": "pack", "newer": "pack"}
    for name, way in ways.items():
        ask_for(rig, way, name)

    served = []
    holder = "holder"
    for _ in ways:
        _end(rig, holder)
        (holder,) = [name for name in ways if places_of(rig, name)]
        served.append(holder)
    assert served == ["cluster", "older", "newer", "temporary", "added"]


def _end(rig, name):
    job = rig.machine._job
    if name in job.reservations:
        send(rig, ReleaseReservation(name))
        return
    (actor,) = [actor for actor in job.iter_actors() if actor.role.startswith(name)]
    send(rig, RemoveRole(actor.role, kill=True))
    rig.exits(actor.name, **KILLED)
