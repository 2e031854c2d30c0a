"""Test temporary roles and users' reservations. The rig copies the state after each step."""

import pytest

from runtime.base.messages import decode
from runtime.control.membership.messages import PackedLayout, PackedUpdate, RemoveRole
from runtime.control.membership.records import ClusterShape
from runtime.control.membership.reservation_messages import (
    AddReservation,
    OfferAmounts,
    ReleaseReservation,
)
from runtime.control.membership.temporary_role_messages import (
    KillWorkers,
    ReleaseNeeds,
)
from runtime.errors import (
    Closed,
    MisuseError,
    NameTakenError,
    PeerLostError,
    ResourceInsufficientError,
)
from tests.unit.control.membership.adding_roles import add, job_on, send
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role

GPU = {"accelerator": 1}


def reserve(rig, key, bundles, strategy="pack", **options):
    """Return the host and the devices of each bundle, as a text."""
    send(rig, AddReservation(key, bundles, strategy, **options))
    return places_of(rig, key)


def places_of(rig, key):
    summary = rig.ask("describe reservation", key=key)
    if summary["state"] != "placed":
        return summary["state"]
    pairs = zip(summary["hosts"], summary["devices"], strict=True)
    return " ".join(f"{host}:{''.join(devices)}" for host, devices in pairs)


def describe(rig, name):
    return rig.ask("describe role", name=name)


def list_free(rig):
    return [host["free"] for host in rig.ask("hosts")]


# -- roles --------------------------------------------------------------------------------------


def test_a_role_is_pending_until_there_is_room_and_holds_nobody_up():
    rig = job_on(2)
    states = [add(rig, needs={"accelerator": count})["state"] for count in (1, 2, 1)]
    assert states == ["placed", "pending", "placed"]
    assert rig.ask("resolve", name="a.2-0") == "waiting for room for a.2-0"
    for name in ("a.1", "a.3"):
        send(rig, RemoveRole(name, kill=True))
        assert ops(rig.changes) == ["kill"]
        assert describe(rig, "a.2")["state"] == "pending"  # The process still has its device.
        rig.exits(f"{name}-0", **KILLED)
    assert describe(rig, "a.2")["devices"] == [["0", "1"]]


@pytest.mark.parametrize(("error", "first"), [({"type": "KeyError"}, "a.1-0"), ({}, "main-0")])
def test_a_removed_worker_is_the_first_failure_only_if_it_had_raised(error, first):
    rig = Rig(role("main", 1, most=0))
    add(rig, owned=False)
    send(rig, RemoveRole("a.1", kill=True))
    rig.exits("a.1-0", **KILLED, error=error)
    end = end_of(rig.raises("main-0", blames=["a.1-0"]))
    assert (end["first"]["name"], end["code"]) == (first, 1)


def test_a_host_that_offers_fewer_devices_for_a_while_gets_its_own_back():
    rig = Rig(role("main", 2, "one", per_group=2), nodes=[{"devices": ["4", "5"]}])
    send(rig, OfferAmounts("h0", {"accelerator": 1}))
    send(rig, OfferAmounts("h0", {"accelerator": 2}))
    add(rig, needs={"accelerator": 2})
    assert describe(rig, "a.1")["devices"] == [["4", "5"]]


@pytest.mark.parametrize(
    ("cpus", "needs", "counts"),
    [
        ((0, 8), {}, [0, 10]),
        ((4, 8), {}, [2, 8]),
        ((8, 8), {}, [4, 6]),
        ((1, 3), {"cpu": 1}, [1, 9]),
        ((8, 64), {"cpu": 1}, [4, 6]),
    ],
)
def test_workers_that_no_amount_limits_are_placed_by_the_cpus_of_the_hosts(cpus, needs, counts):
    rig = job_on(0, 0)  # The two drivers count as workers of h0.
    for host, count in zip(["h0", "h1"], cpus, strict=True):
        send(rig, OfferAmounts(host, {"cpu": count}))
    hosts = [add(rig, needs=needs)["hosts"][0] for _ in range(10)]
    assert [hosts.count("h0"), hosts.count("h1")] == counts


def test_a_long_wait_is_announced_once_with_the_holders():
    rig = job_on(1)
    send(rig, OfferAmounts("h0", {"licence": 1}))
    add(rig, needs={"accelerator": 1, "licence": 1})
    add(rig, needs={"licence": 1})
    reserve(rig, "k", [GPU] * 2, alias="pair")
    while rig.machine.get_deadline() is not None:
        rig.waits()
    assert rig.now == 110
    assert rig.said == [
        "no room yet for the reservation pair (2 × accelerator = 1; pack), a.2 (licence = 1); "
        "free are: h0 (nothing); a.1 holds 1 and licence"
    ]
    assert rig.ask("status")["reason"] == rig.said[0]

    add(rig, needs=GPU)
    add(rig, needs=GPU, deferred=True)
    while rig.machine.get_deadline() is not None:
        rig.waits()
    later = "no room yet for a.3 (accelerator = 1); free are: h0 (nothing); a.1 holds 1"
    assert (rig.now, rig.said[1:]) == (120, [later])


def test_an_alias_is_taken_or_found_in_one_step_and_is_free_at_the_removal():
    rig = job_on(0)
    add(rig, alias="x: ü", note=b"first")
    with pytest.raises(NameTakenError, match=r"a\.1 has the alias"):
        add(rig, alias="x: ü")
    found = add(rig, alias="x: ü", exist_ok=True)
    assert (found["name"], found["note"], found.get("is_new")) == ("a.1", b"first", None)
    assert add(rig, alias="x: ü", namespace="away")["is_new"]

    send(rig, RemoveRole("a.1", cause="no longer needed"))
    assert add(rig, alias="x: ü")["name"] == "a.3"
    for _ in range(2):  # The answer is the same while the worker stops, and afterwards.
        with pytest.raises(PeerLostError) as caught:
            rig.ask("resolve", name="a.1-0")
        assert caught.value.cause == describe(rig, "a.1")["cause"] == "no longer needed"
        send(rig, RemoveRole("a.1", kill=True, cause="another cause"))
        rig.tell(op="exited", peer=rig.peers["a.1-0"], **STOPPED)


def test_roles_and_reservations_end_with_their_owner_unless_they_have_none():
    rig = job_on(2)
    reserve(rig, "owned", [GPU])
    reserve(rig, "free", [GPU], owned=False)
    add(rig)
    add(rig, needs=GPU)
    add(rig, owned=False)
    add(rig, owned=False, reservation="owned")
    rig.exits("main-0", **KILLED)
    causes = [describe(rig, f"a.{number}").get("cause") for number in (1, 2, 3, 4)]
    assert causes == ["its owner main-0 has ended"] * 2 + [None, "its reservation was released"]
    assert [places_of(rig, key) for key in ("owned", "free")] == ["released", "h0:1"]
    with pytest.raises(Closed):
        rig.ask("placed", key="owned")


def test_a_stop_kills_ray_actors_only_when_their_owner_or_group_has_ended():
    rig = job_on(1)
    reserve(rig, "owned", [GPU])
    add(rig, is_ray_actor=True)
    add(rig, is_ray_actor=True, owned=False, reservation="owned")
    add(rig, is_ray_actor=True, owned=False)
    add(rig)

    def list_killed(changes):
        return [change["role"] for change in changes if change["op"] == "kill"]

    assert list_killed(rig.tell(op="stop", reason="Ctrl-C", code=130)) == []
    assert list_killed(rig.exits("main-1", **STOPPED)) == []
    assert list_killed(rig.exits("main-0", **STOPPED)) == ["a.1", "a.2"]


def test_a_final_death_removes_the_role_and_keeps_the_cause():
    rig = job_on(1)
    add(rig, alias="x", needs=GPU)
    add(rig, needs=GPU)
    assert ops(rig.raises("a.1-0", text="ValueError: no start")) == ["start"]
    assert describe(rig, "a.1")["cause"] == "ValueError: no start"
    assert rig.ask("find role", alias="x") is None
    rig.exits("a.2-0", **WELL)
    assert describe(rig, "a.2")["cause"] == "exit 0"
    assert (rig.ask("status")["stage"], rig.machine.dump()["programs"]) == ("running", {})


@pytest.mark.parametrize(("asked_s", "given_s"), [(None, 60.0), (0.0, 0.0)])
def test_a_removal_gives_the_default_grace_only_if_it_names_none(asked_s, given_s):
    rig = job_on(0)
    name = add(rig)["name"]
    send(rig, RemoveRole(name, grace_s=asked_s))
    (stop,) = rig.changes
    assert (stop["op"], stop["grace_s"]) == ("stop", given_s)


def test_a_good_exit_and_a_kill_can_use_up_restarts():
    rig = job_on(0)
    add(rig, most=2, always_restart=True)
    assert ops(rig.exits("a.1-0", **WELL)) == ["start"]
    for outcome in ("placed", "removed"):
        peer = rig.peers["a.1-0"]
        assert send(rig, KillWorkers("a.1")) == [peer]
        rig.exits("a.1-0", **KILLED)
        assert describe(rig, "a.1")["state"] == outcome


def test_a_worker_of_a_lost_host_waits_for_room_unless_it_is_bound_to_that_host():
    rig = job_on(0, 2)
    add(rig, most=1, needs=GPU, host="h1", soft_host=True)
    add(rig, most=1, needs=GPU, host="h1")
    add(rig, needs=GPU, host="h1")
    rig.loses(1)
    states = [describe(rig, f"a.{number}")["state"] for number in (1, 2, 3)]
    assert states == ["restarting", "removed", "removed"]
    with pytest.raises(ResourceInsufficientError, match="must run on 'h1'"):
        add(rig, host="h1")
    assert ops(rig.joins("h2", devices=["7"])) == ["start"]
    assert rig.where().endswith("a.1-0@h2:7")


def test_workers_of_a_lost_host_that_do_not_all_fit_leave_the_room_to_others():
    rig = job_on(0, 2)
    add(rig, total=2, most=2, needs=GPU)
    rig.loses(1)
    add(rig, needs=GPU)
    rig.joins("h2", devices=["7"])
    assert describe(rig, "a.1")["state"] == "restarting"
    assert rig.where().endswith("a.2-0@h2:7")


def test_a_role_that_gives_back_its_needs_lives_on_without_its_reservation():
    rig = job_on(1)
    reserve(rig, "k", [GPU])
    add(rig, needs=GPU, reservation="k")
    add(rig, needs=GPU, reservation="k")
    send(rig, ReleaseNeeds("a.1"))
    assert [describe(rig, name)["devices"] for name in ("a.1", "a.2")] == [[[]], [["0"]]]
    send(rig, ReleaseReservation("k"))
    assert [role["name"] for role in rig.ask("temporary roles")] == ["a.1"]


def test_what_is_pending_ends_with_the_job():
    rig = job_on(0)
    add(rig, needs=GPU)
    reserve(rig, "k", [GPU])
    rig.tell(op="stop", reason="Ctrl-C", code=130)
    assert describe(rig, "a.1")["cause"] == "the job has ended before it had room"
    assert places_of(rig, "k") == "released"


def test_nobody_hears_of_a_new_role_and_ends_are_gathered():
    rig = job_on(0)
    version = rig.ask("news", since=0)["version"]
    for number in (1, 2):
        add(rig)
        rig.tell(rig.peers[f"a.{number}-0"], op="join", address="x")
    add(rig)
    desired = rig.ask("wanted", node=0, since=-1)
    layout = decode(desired["layout"], PackedLayout).unpack()
    assert (list(desired["roles"]), list(layout.roles)) == (["main", "a.3"], ["main"])

    rig.tell(op="exited", peer=rig.peers["a.1-0"], **KILLED)
    assert rig.ask("news", since=version, wait=True) == "waiting for news of the job"
    rig.waits()
    news = decode(rig.ask("news", since=version, wait=True), PackedUpdate).unpack()
    assert (news.roles, news.removed_roles) == ({}, ["a.1"])
    assert news.ended == {rig.peers["a.1-0"]: "SIGKILL"}


# -- reservations -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("strategy", "sizes", "expected"),
    [
        ("pack", [1, 1], "h1:0 h1:1"),
        ("pack", [1] * 5, "h0:0 h0:1 h0:2 h0:3 h1:0"),
        ("pack", [1, 2, 4], "h2:0 h1:01 h0:0123"),
        ("pack", [3, 3], "pending"),
        ("spread", [1] * 4, "h0:0 h1:0 h2:0 h0:1"),
        ("strict_pack", [1, 2], "h0:2 h0:01"),
        ("strict_pack", [1] * 5, "pending"),
        ("strict_spread", [1, 2, 3], "h2:0 h1:01 h0:012"),
        ("strict_spread", [1] * 4, "pending"),
    ],
)
def test_bundles_are_placed_by_their_strategy_or_hold_nothing(strategy, sizes, expected):
    rig = job_on(4, 2, 1)
    assert reserve(rig, "k", [{"accelerator": size} for size in sizes], strategy) == expected
    held = 0 if expected == "pending" else sum(sizes)
    assert sum(free.get("accelerator", 0) for free in list_free(rig)) == 7 - held


def test_a_strict_spread_leaves_the_only_fitting_host_to_the_bundle_that_needs_it():
    rig = job_on(1, 1)
    send(rig, OfferAmounts("h0", {"licence": 1}))
    assert reserve(rig, "k", [GPU, {"licence": 1}], "strict_spread") == "h1:0 h0:"


def test_fractions_add_up_within_a_bundle_and_cpus_are_only_counted():
    rig = job_on(2)
    send(rig, OfferAmounts("h0", {"cpu": 3}))
    assert reserve(rig, "k", [{"accelerator": 1, "cpu": 2}] * 2) == "h0:0 h0:1"
    third = {"accelerator": 1 / 3, "cpu": 1}
    added = [add(rig, needs=third, reservation="k", bundle=1) for _ in range(4)]
    assert [one["devices"] for one in added] == [[["1"]]] * 3 + [[[]]]
    assert add(rig, needs=third, reservation="k")["bundles"] == [0]
    assert (add(rig, needs={"cpu": 5})["state"], list_free(rig)) == ("placed", [{}])


def test_reservations_clusters_and_ordinary_roles_keep_off_each_others_devices():
    rig = job_on(4)
    assert reserve(rig, "k", [{"accelerator": 1.5}]) == "h0:01"
    assert reserve(rig, "c", [GPU], cluster=ClusterShape("c", [1])) == "h0:2"
    rig.adds(role("judge", 1, accelerator=1))
    assert add(rig, needs={"accelerator": 0.5})["devices"] == [["1"]]
    assert reserve(rig, "more", [GPU]) == "pending"
    send(rig, ReleaseReservation("c"))
    assert places_of(rig, "more") == "h0:2"


def test_a_lost_bundle_is_placed_again_and_its_worker_follows():
    rig = job_on(2, 1)
    assert reserve(rig, "k", [GPU] * 2, "strict_spread") == "h0:0 h1:0"
    add(rig, most=1, needs=GPU, reservation="k", bundle=1)
    rig.loses(1)
    assert places_of(rig, "k") == "pending"
    assert ops(rig.joins("h2", devices=["7"])) == ["start"]
    assert (places_of(rig, "k"), rig.where().split()[-1]) == ("h0:0 h2:7", "a.1-0@h2:7")


def test_wrong_requests_are_refused_and_change_nothing():
    rig = job_on(2)
    send(rig, OfferAmounts("h0", {"licence": 2}))
    reserve(rig, "k", [{"accelerator": 2, "licence": 2}], alias="x")
    state = rig.machine.dump()
    refusals = {
        "needs a bundle": lambda: reserve(rig, "l", []),
        "bundle 1 is empty": lambda: reserve(rig, "l", [GPU, {"cpu": 0}]),
        "cpu = nan": lambda: reserve(rig, "l", [{"cpu": float("nan")}]),
        "has the alias 'x'": lambda: reserve(rig, "l", [GPU], alias="x"),
        "has the bundles 0 to 0": lambda: add(rig, reservation="k", bundle=1),
        "is too small": lambda: add(rig, reservation="k", needs={"accelerator": 2.5}),
        "no reservation with the key": lambda: add(rig, reservation="l"),
        "accelerator = -1": lambda: add(rig, needs={"accelerator": -1}),
        "in use: device 1": lambda: send(rig, OfferAmounts("h0", GPU)),
        "less than is in use": lambda: send(rig, OfferAmounts("h0", {"licence": 1})),
        "a whole number": lambda: send(rig, OfferAmounts("h0", {"accelerator": 2.5})),
        "no host 'h9'": lambda: send(rig, OfferAmounts("h9", GPU)),
        "no temporary role 'main'": lambda: send(rig, KillWorkers("main")),
    }
    for words, request in refusals.items():
        with pytest.raises(MisuseError, match=words):
            request()
        assert rig.machine.dump() == state


def test_a_deferred_role_starts_once_when_it_is_admitted_and_may_be_removed_twice():
    rig = job_on(1)
    add(rig, deferred=True)
    assert rig.changes == []
    (name,) = rig.machine._job.pending_roles
    assert ops(rig.tell(op="admit role", role=name)) == ["start"]
    assert rig.tell(op="admit role", role=name) == []
    with pytest.raises(MisuseError):
        rig.tell(op="admit role", role="unknown")

    # The answer says whether the caller has removed itself.
    assert send(rig, RemoveRole(name), by=f"{name}-0") is True
    rig.exits(f"{name}-0", **STOPPED)
    assert send(rig, RemoveRole(name)) is False


def test_the_hosts_forget_the_workers_of_roles_that_ended_long_ago(monkeypatch):
    monkeypatch.setattr("runtime.control.membership.state._REMOVED_ROLES_IN_RECORD", 2)
    rig = job_on(0)
    add(rig)
    for _ in range(5):
        rig.exits(f"{add(rig)['name']}-0", **KILLED)
    rig.adds(role("late", 1, "one"))
    [node] = rig.ask("status")["nodes"]
    assert list(node["started"]) == ["main-0", "main-1", "a.1-0", "a.5-0", "a.6-0", "late-0"]
    assert node["has_forgotten_workers"]
    assert add(rig)["name"] == "a.8"
