"""Hosts that are lost and hosts that join; roles that are added and removed."""

import pytest

from runtime.control.events import ProcessLost
from runtime.control.membership.messages import ReportHostGone
from runtime.control.membership.scheduling import placement
from runtime.control.state_machine import CallId, Emit
from runtime.errors import Closed, PeerLostError, ResourceInsufficientError
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role, spread

TWO = {"devices": ["0", "1"]}


def test_a_spare_gets_all_of_a_lost_host_and_shared_devices_stay_shared():
    half = {"accelerator": 0.5, "collocation": "r+t"}
    roles = (
        spread("t", most=0, **half),
        role("r", 2, "one", 0, **half),
        role("j", 2, "one", accelerator=1),
    )
    rig = Rig(*roles, nodes=[TWO, TWO, {"devices": ["a", "b"], "spare": True}])
    assert [(c["op"], c["names"]) for c in rig.loses(1)] == [
        ("stop", ["t-0"]),
        ("start", ["r-1"]),
        ("start", ["j-1"]),
    ]
    assert rig.exits("t-0", **STOPPED)[0]["actors"] == {"t-0": 1, "t-1": 1}
    assert rig.where() == "t-0@h0:0 t-1@h2:a r-0@h0:0 r-1@h2:a j-0@h0:1 j-1@h2:b"


def test_a_role_shrinks_to_its_minimum_grows_again_and_uses_up_no_restart():
    rig = Rig(spread("t", most=0, nnodes=(2, 3)))
    assert ops(rig.raises("t-0", text="connection reset")) == ["stop"]  # before the host is missed
    rig.loses(1), rig.exits("t-2", **STOPPED)
    assert rig.where() == "t-0@h0 t-1@h2"
    with pytest.raises(PeerLostError, match="t-2 is gone: its role has fewer hosts"):
        rig.ask("resolve", name="t-2")
    assert rig.joins("h1")[0]["grace_s"] == 60, "time to save"
    rig.exits("t-0", **WELL)
    assert rig.exits("t-1", **WELL)[0]["actors"] == {"t-0": 2, "t-1": 2, "t-2": 2}
    assert rig.joins("more") == []


@pytest.mark.parametrize("comes", [True, False])
def test_without_room_a_role_waits_for_a_host_to_join(comes):
    rig = Rig(spread("t"), join_timeout_s=60)
    rig.loses(1)
    assert rig.exits("t-0", **STOPPED) == []
    if comes:
        assert (ops(rig.joins("h1")), rig.machine.get_deadline()) == (["start"], None)
    else:
        assert (end_of(rig.waits())["code"], rig.now) == (69, 160)


def test_a_host_that_is_back_before_it_is_missed_takes_its_own_place():
    rig = Rig(spread("t"))
    assert rig.joins("h1") == []
    rig.loses(1), rig.exits("t-0", **STOPPED)
    assert rig.where() == "t-0@h0 t-1@h1+1"


def test_what_is_collocated_with_a_role_that_shrinks_moves_by_itself():
    rig = Rig(spread("t", nnodes=(1, 2), collocation="c"), role("r", 2, "one", collocation="c"))
    rig.loses(1), rig.exits("t-0", **STOPPED)
    assert rig.where() == "t-0@h0 r-0@h0 r-1@h0"


def test_a_host_that_is_kept_for_a_role_takes_no_other():
    rig = Rig(role("a", 1, "one"), role("b", 1, "one"), nodes=[{"role": "a"}, {}])
    assert ops(rig.loses(1)) == ["stop"]


def test_nodes_by_hand_are_in_the_order_of_their_ranks_and_start_after_the_last_call():
    every = spread("t", nnodes=(2, 4), per_host=True)
    rig = Rig(
        every,
        nodes=[{"workers": 1, "order": 0}],
        fewest=2,
        most=4,
        last_call_s=30,
        join_timeout_s=600,
    )
    assert rig.joins("c", order=2, workers=1) == rig.joins("b", order=1, workers=2) == []
    rig.joins("b", order=1, workers=2)  # it has rebooted
    assert (ops(rig.waits()), rig.now, rig.where()) == (["start"], 130, "t-0@h0 t-1@b t-2@b t-3@c")


def test_a_request_is_refused_or_waits_as_it_says():
    rig = Rig(role("t", 1, accelerator=1), nodes=[TWO])
    rig.adds(role("a", 3, accelerator=0.25))
    with pytest.raises(ResourceInsufficientError, match=r"h0 0.25 of 2.*t holds 1, a holds 0.75"):
        rig.adds(role("small", 1), role("b", 1, accelerator=0.5))
    for name in ("gives_up", "b"):
        assert rig.adds(role(name, 1, accelerator=1), wait=True) == rig.answers == []
    rig.machine.cancel(CallId("agent-0", rig.calls - 1), rig.now)
    rig.tell(op="remove", role="a")
    assert [ops(rig.exits(f"a-{n}", **KILLED)) for n in range(3)] == [[], [], ["start"]]
    assert rig.where() == "t-0@h0:0 b-0@h0:1"
    rig.adds(role("c", 1, accelerator=1), wait=True), rig.tell(op="stop", reason="Ctrl-C", code=130)
    assert isinstance(rig.answers[-1].error, Closed)


@pytest.mark.parametrize(
    ("driver", "final", "ends"), [(True, False, True), (False, False, False), (True, True, False)]
)
def test_an_added_role_fails_the_job_only_if_the_job_waits_for_it(driver, final, ends):
    rig = Rig(role("t", 1))
    rig.adds(role("a", 1, "one", 0, driver))
    assert (
        ops(rig.exits("a-0", code=1, error={"message": "KeyError: 1", "final": final}))
        == ["stop"] * ends
    )
    assert end_of(rig.exits("t-0", **WELL))["code"] == ends
    assert rig.said == ["a-0 failed (KeyError: 1); the job goes on without a-0"] * (not ends)


@pytest.mark.parametrize("is_service_slow", [False, True])
def test_a_class_that_only_serves_ends_with_the_other_drivers(is_service_slow):
    rig = Rig(role("t", 1), role("s", 1))
    if is_service_slow:
        assert ops(rig.exits("t-0", **WELL)) == []
        rig.tell(rig.peers["s-0"], op="serves")
    else:
        rig.tell(rig.peers["s-0"], op="serves")
        assert ops(rig.exits("t-0", **WELL)) == ["stop"]
    assert end_of(rig.exits("s-0", **STOPPED))["code"] == 0
    [said] = rig.said
    assert "ends without waiting for s" in said


def test_an_explicit_driver_that_only_serves_keeps_the_job_running():
    rig = Rig(role("t", 1), role("s", 1, is_explicit_driver=True))
    rig.tell(rig.peers["s-0"], op="serves")
    assert ops(rig.exits("t-0", **WELL)) == []
    assert "waits for s, which never returns" in rig.said[0]


def test_a_job_of_services_outlasts_a_program_that_is_added_later():
    rig = Rig(role("s", 1))
    rig.tell(rig.peers["s-0"], op="serves")
    rig.adds(role("a", 1))
    assert ops(rig.exits("a-0", **WELL)) == []


def test_a_job_whose_drivers_all_only_serve_says_once_that_it_waits():
    rig = Rig(role("a", 1), role("b", 1))
    rig.tell(rig.peers["a-0"], op="serves")
    rig.tell(rig.peers["b-0"], op="serves")
    rig.tell(rig.peers["b-0"], op="serves")
    [said] = rig.said
    assert "waits for a, b" in said
    assert "runs until it is stopped" in said


def test_nodes_that_come_back_in_another_order_get_their_own_ranks():
    rig = Rig(
        spread("t", nnodes=(3, 3)), nodes=[{"order": n} for n in range(3)], join_timeout_s=600
    )
    rig.loses(1), rig.exits("t-0", **STOPPED)
    rig.now += 500
    rig.loses(2)
    assert rig.machine.get_deadline() == rig.now + 600
    rig.joins("c", order=2), rig.joins("b", order=1)
    assert rig.where() == "t-0@h0 t-1@b t-2@c"


def test_a_host_that_leaves_gives_its_whole_gang_time_to_save():
    rig = Rig(spread("t", most=0, nnodes=(1, 2)))
    assert rig.tell(op="leaving", node=1)[0]["grace_s"] == 60
    assert (rig.loses(1), ops(rig.exits("t-0", **WELL)), rig.where()) == ([], ["start"], "t-0@h0")


def test_the_replacement_of_a_leaving_host_does_not_cut_its_save_short():
    rig = Rig(spread("t"), nodes=[{"order": 0}, {"order": 1}], join_timeout_s=600)
    rig.tell(op="leaving", node=1)
    rig.joins("new", order=1)
    assert rig.exits("t-0", **WELL) == [], "the old host's rank is still saving"

    def list_lost_processes(**report):
        effects = rig.machine.handle(ReportHostGone(1, "evicted", **report), CallId("a", 0), 0)
        events = [effect.event for effect in effects if isinstance(effect, Emit)]
        return [event.peer for event in events if isinstance(event, ProcessLost)]

    assert list_lost_processes(is_writing=True) == [rig.peers["t-1"]]
    assert rig.where() == "t-0@h0 t-1@new"
    assert list_lost_processes() == ["agent-1"]
    assert list_lost_processes() == []


@pytest.mark.parametrize("is_missed_first", [True, False])
def test_a_killed_host_is_the_first_failure_of_a_job_that_a_scheduler_then_stops(is_missed_first):
    rig = Rig(spread("t"), join_timeout_s=600)
    if is_missed_first:
        rig.loses(1)
    rig.tell(op="stop", reason="stopped by SIGTERM", code=143, is_launcher_signalled=True)
    rig.loses(1)
    end = end_of(rig.exits("t-0", **STOPPED))
    assert (end["code"], end["first"]["host"]) == (143, "h1")
    assert rig.said[0] == "host h1 is lost: host unreachable"


def test_a_host_that_gets_the_schedulers_signal_early_is_no_failure():
    rig = Rig(spread("t"), join_timeout_s=600)
    rig.tell(op="leaving", node=1)
    rig.tell(op="gone", node=1, cause="stopped by SIGTERM")
    rig.tell(op="stop", reason="stopped by SIGTERM", code=143, is_launcher_signalled=True)
    assert end_of(rig.exits("t-0", **STOPPED))["first"] is None


def test_a_driver_that_returns_meanwhile_does_not_hide_the_failure_of_a_gang():
    rig = Rig(spread("s", most=0, driver=False), role("d", 1))
    rig.exits("s-0", **KILLED), rig.exits("d-0", **WELL)
    assert end_of(rig.exits("s-1", **STOPPED))["code"] == 137


def test_a_small_spare_goes_to_the_role_that_cannot_shrink():
    one = {"devices": ["0"]}
    rig = Rig(
        spread("t", nnodes=(1, 2), accelerator=1),
        role("s", 1, "one", accelerator=1),
        nodes=[one, TWO, one | {"spare": True}],
    )
    rig.loses(1), rig.exits("t-0", **STOPPED)
    assert rig.where() == "t-0@h0:0 s-0@h2:0"


def test_a_gang_is_placed_a_few_times_in_a_restart_not_after_each_exit(monkeypatch):
    rig = Rig(spread("t", nnodes=(2, 16)))
    calls = []
    resized = placement.resize_role
    monkeypatch.setattr(placement, "resize_role", lambda *args: calls.append(1) or resized(*args))
    rig.loses(15)
    assert (ops([rig.exits(f"t-{n}", **STOPPED) for n in range(15)][-1]), len(calls)) == (
        ["start"],
        3,
    )


def test_a_fraction_leaves_whole_devices_whole():
    rig = Rig(role("a", 1, accelerator=1), role("b", 1, accelerator=0.5), nodes=[TWO])
    rig.tell(op="remove", role="a"), rig.exits("a-0", **STOPPED)
    rig.adds(role("c", 1, accelerator=0.5)), rig.adds(role("d", 1, accelerator=1))
    assert rig.where() == "b-0@h0:1 c-0@h0:1 d-0@h0:0"
