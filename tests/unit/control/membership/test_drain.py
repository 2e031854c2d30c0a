"""In a job that succeeds, the services drain before any of them is stopped."""

import pytest

from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, role

SERVICES = ("front-0", "back-0")


@pytest.fixture
def rig():
    rig = Rig(role("trainer", 1), *(role(name[:-2], 1, "one", driver=False) for name in SERVICES))
    for name in SERVICES:
        rig.tell(rig.peers[name], op="join", address="a", drains=True)
    return rig


def drain(rig, name, loss=""):
    return rig.tell(rig.peers[name], op="drained", loss=loss)


def finish_rounds(rig, count, reports):
    """Let each service report `count` times, and return the last effects."""
    for _ in range(count):
        for name, report in reports.items():
            effects = rig.tell(rig.peers[name], op="drained", **report)
    return effects


def end(rig):
    rig.exits("front-0", **WELL)
    return end_of(rig.exits("back-0", **WELL))


def test_there_is_a_round_for_each_role_of_services(rig):
    assert rig.ask("drain", last_round=0) == "waiting for the other drivers"
    assert rig.exits("trainer-0", **WELL) == []
    assert rig.ask("drain", last_round=0) == 1
    assert drain(rig, "front-0") == drain(rig, "back-0") == []
    assert rig.ask("drain", last_round=1) == 2
    assert drain(rig, "back-0") == []
    assert len(drain(rig, "front-0")) == 2
    assert rig.ask("drain", last_round=2) is None
    assert end(rig)["code"] == 0


@pytest.mark.parametrize(
    ("front", "back", "stop_count"),
    [
        ({}, {}, 2),
        ({"used_roles": ["back"]}, {}, 2),
        ({"cleans_up": True}, {}, 1),
        ({"cleans_up": True}, {"cleans_up": True}, 2),
        ({"cleans_up": True, "used_roles": ["back"]}, {"cleans_up": True}, 1),
        ({"used_roles": ["back"]}, {"cleans_up": True}, 1),
        ({"cleans_up": True, "used_roles": ["back"]}, {"used_roles": ["front"]}, 2),
    ],
)
def test_a_service_that_cleans_up_is_stopped_before_its_callees(rig, front, back, stop_count):
    rig.exits("trainer-0", **WELL)
    assert len(finish_rounds(rig, 2, {"front-0": front, "back-0": back})) == stop_count
    if stop_count == 1:
        assert drain(rig, "front-0") == []
        assert rig.ask("drain", last_round=2) == 3
        assert len(drain(rig, "back-0")) == 1
    assert end(rig)["code"] == 0


def test_a_stop_ends_the_drain_of_a_job_whose_program_has_left_it(rig):
    rig.tell(op="stop", reason="", code=0)
    rig.exits("trainer-0", **WELL)
    assert rig.ask("role states")["awaits_services"]
    assert len(rig.tell(op="stop", reason="stopped", code=143)) == 2
    assert end(rig)["code"] == 143


def test_a_job_that_is_stopped_does_not_drain(rig):
    rig.tell(op="stop", reason="stopped", code=143)
    assert len(rig.exits("trainer-0", **WELL)) == 2


def test_a_service_that_has_ended_is_not_waited_for(rig):
    rig.exits("trainer-0", **WELL)
    drain(rig, "front-0")
    rig.exits("back-0", **KILLED)
    assert rig.ask("drain", last_round=1) == 2, "the ended service may have left items to read"
    assert len(drain(rig, "front-0")) == 1


CRASHED = {"code": 1, "signal": 0, "cause": "exit 1", "error": {"type": "OSError"}}
LOST_TRAINER = CRASHED | {"error": {"type": "PeerLostError", "blames": ["trainer-0"]}}


def await_readers(rig, *readers):
    rig.exits("trainer-0", **WELL)
    rig.tell(rig.peers["front-0"], op="awaited readers", readers=list(readers))


@pytest.mark.parametrize(
    ("readers", "death", "code"),
    [
        (["back-0"], CRASHED, 1),
        (["back-0"], KILLED, 137),
        (["back-0"], LOST_TRAINER, 0),
        ([], CRASHED, 0),
    ],
)
def test_the_death_of_an_awaited_reader_fails_the_job(rig, readers, death, code):
    await_readers(rig, *readers)
    rig.exits("back-0", **death)
    assert end_of(rig.exits("front-0", **WELL))["code"] == code


@pytest.mark.parametrize(
    ("has_left", "death", "code"), [(True, CRASHED, 1), (True, STOPPED, 0), (False, CRASHED, 0)]
)
def test_only_a_crash_before_the_stop_counts_against_a_reader(rig, has_left, death, code):
    await_readers(rig, "back-0")
    if has_left:
        rig.tell(rig.peers["back-0"], op="leave")
    running = ["front-0"] if has_left else SERVICES
    assert len(finish_rounds(rig, 2, {name: {} for name in running})) == 2
    rig.exits("back-0", **death)
    assert end_of(rig.exits("front-0", **WELL))["code"] == code


@pytest.mark.parametrize(("policy", "code"), [("one", 0), ("never", 1)])
def test_another_reader_stands_in_only_in_a_role_with_restarts(policy, code):
    rig = Rig(role("trainer", 1), role("front", 2, policy, driver=False))
    for name in ("front-0", "front-1"):
        rig.tell(rig.peers[name], op="join", address="a", drains=True)
    await_readers(rig, "front-0", "front-1")
    rig.exits("front-1", **CRASHED)
    assert end_of(rig.exits("front-0", **WELL))["code"] == code


def test_lost_work_fails_the_job(rig):
    rig.exits("trainer-0", **WELL)
    drain(rig, "front-0", "a call is cut off")
    assert len(drain(rig, "back-0")) == 2
    assert rig.said == ["front-0: a call is cut off"]
    assert end(rig)["code"] == 1


@pytest.mark.parametrize("has_work", [False, True])
def test_a_silent_service_fails_the_job_only_if_it_had_work(rig, has_work):
    rig.exits("trainer-0", **WELL)
    if has_work:
        rig.now += 50
        rig.tell(rig.peers["front-0"], op="end_wait", awaited="3 of the calls")
    reported_at = rig.now
    assert len(rig.waits()) == 2
    assert rig.now == pytest.approx(reported_at + 60, abs=1)
    assert end(rig)["code"] == int(has_work)
