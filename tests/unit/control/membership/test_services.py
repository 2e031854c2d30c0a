"""A service earns its restarts back by answering calls."""

import pytest

from runtime.base.messages import decode, encode
from runtime.control import plane
from runtime.control.membership import state
from runtime.control.messages import Envelope
from runtime.control.state_machine import CallId
from tests.unit.control.rig import KILLED, STOPPED, Rig, as_received, ops, role

ANSWERED = KILLED | {"has_answered": True}
EXITED = {"code": 3, "cause": "exit 3"}
RAISED = EXITED | {"error": {"type": "ValueError", "message": "bad"}}


def service(policy="one", **more):
    options = {"driver": False, "has_default_max": True} | more
    return role("tool", 2, policy, **options)


def count_restarts(rig, deaths):
    """End tool-1 in each of these ways, and return after how many of them it has started again."""
    for count, death in enumerate(deaths):
        if ops(rig.exits("tool-1", **death)) != ["start"]:
            return count
    return len(deaths)


@pytest.mark.parametrize(
    ("options", "deaths", "restarts"),
    [
        pytest.param({}, [ANSWERED] * 30, 30, id="answers"),
        pytest.param({}, [ANSWERED, *[KILLED] * 9] * 3, 30, id="answers-now-and-then"),
        pytest.param({}, [KILLED] * 30, 3, id="never-answers"),
        pytest.param({}, [ANSWERED, *[KILLED] * 30], 10, id="answers-no-more"),
        pytest.param({"has_default_max": False}, [ANSWERED] * 30, 3, id="max-is-set"),
        pytest.param({"driver": True}, [ANSWERED] * 30, 3, id="driver"),
        pytest.param({}, [EXITED] * 30, 3, id="exits-in-every-call"),
        pytest.param(
            {},
            [RAISED | {"has_answered": True, "step": 5}] * 30,
            30,
            id="same-error-after-answers",
        ),
    ],
)
def test_how_often_a_service_is_restarted(options, deaths, restarts):
    rig = Rig(role("player", 1), service(**options))
    assert count_restarts(rig, deaths) == restarts


def test_the_end_says_that_the_service_answers_no_more():
    rig = Rig(role("player", 1), service())
    count_restarts(rig, [ANSWERED, *[KILLED] * 30])
    assert rig.ask("status")["reason"] == "tool-1 has answered no call in its last 10 attempts"


def test_a_gang_earns_its_restarts_through_a_rank_that_survives():
    rig = Rig(role("player", 1), service("gang"))
    for attempt in range(20):
        assert ops(rig.exits("tool-1", **KILLED)) == ["stop"]
        assert ops(rig.exits("tool-0", **STOPPED, has_answered=attempt >= 3)) == ["start"]


def test_a_service_that_keeps_crashing_takes_only_one_spare():
    nodes = [{}, {"spare": True}, {"spare": True}]
    rig = Rig(role("player", 1), service(total=1), nodes=nodes)
    for _ in range(300):
        assert ops(rig.exits("tool-0", **ANSWERED)) == ["start"]
    assert "tool-0@h1" in rig.where()


def test_crashes_do_not_grow_the_control_plane(monkeypatch):
    monkeypatch.setattr(state, "_EXIT_HISTORY_LENGTH", 100)
    monkeypatch.setattr(plane, "_MAX_FENCED_PROCESSES", 100)
    control_plane = plane.ControlPlane(plane.build_state_machines())
    numbers = iter(range(1, 1_000_000))

    def tell(client, **message):
        envelope = decode({"machine": "membership", "message": message, "open": []}, Envelope)
        control_plane.handle(envelope, CallId(client, next(numbers)), 1.0)

    def count_values(value):
        if isinstance(value, dict):
            value = list(value.values())
        return sum(map(count_values, value)) if isinstance(value, list) else 1

    def crash_and_measure(count):
        job = control_plane.state_machines["membership"]._job
        for _ in range(count):
            peer = job.find_actor("tool-1").peer
            tell(peer, op="join", address="a")
            tell("agent", op="exited", peer=peer, **ANSWERED)
        return job.restarts, count_values(as_received(encode(control_plane.dump())))

    roles = [role("player", 1), service()]
    tell("agent", op="begin", roles=roles, nodes=[{"name": "h0"}], settings={}, address="a")
    _, size = crash_and_measure(300)
    assert crash_and_measure(1000) == (1300, size)
