"""Check what a job's status learns about the versions that replicas have."""

from __future__ import annotations

from runtime.base.messages import decode_answer, encode
from runtime.control.master import Master
from runtime.control.messages import MASTER, Envelope, ListVersions
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.state_machine import CallId
from runtime.weights.control import messages
from tests.unit.weights.control.rig import NAME, Rig

PAIR = ("rollout-0", "rollout-1")


def list_replicas(rig: Rig) -> list[tuple[object, ...]]:
    (weights,) = rig.machine.list_versions()
    return list(weights.replicas)


def test_the_lag_is_the_difference_of_versions_unless_the_senders_go_back() -> None:
    rig = Rig(trainer=2, rollout=2)
    rig.publish(10)
    rig.update(*PAIR)
    assert list_replicas(rig) == [(PAIR, 10, 0)]
    rig.announce("trainer-0", 30)
    assert list_replicas(rig) == [(PAIR, 10, 0)], "one sender has yet to publish it"
    rig.announce("trainer-1", 30)
    assert list_replicas(rig) == [(PAIR, 10, 20)]
    for version in (10, 5):
        rig.publish(version)
        assert list_replicas(rig) == [(PAIR, 10, None)]


def test_a_replica_that_is_not_whole_has_no_version() -> None:
    rig = Rig(trainer=1, rollout=2)
    rig.publish(0)
    rig.update(*PAIR)
    rig.restart("rollout-1")
    assert list_replicas(rig) == [(PAIR, None, None)]
    rig.begin("rollout-1", PAIR)
    assert list_replicas(rig) == [(PAIR, None, None)]
    rig.finish(PAIR, rig.begin("rollout-0", PAIR, held=1, held_version=0).answer.attempt)
    assert list_replicas(rig) == [(PAIR, 0, 0)]

    rig.publish(1)
    attempt = rig.begin_all(PAIR, held=1, held_version=0)[0].answer.attempt
    for worker in PAIR:
        rig.pin(worker, attempt)
    assert list_replicas(rig) == [(PAIR, 0, 1)]
    rig.fail("rollout-0", attempt)
    assert list_replicas(rig) == [(PAIR, None, None)]

    for worker in PAIR:
        rig.ask(worker, messages.CloseReceiver(NAME))
    assert list_replicas(rig) == []


def test_an_engine_has_the_name_of_the_worker_that_has_started_it() -> None:
    rig = Rig(trainer=1, rollout=1, program=2)
    rig.publish(3)
    rig.update("program-0", "program-1", on_behalf_of="rollout-0")
    assert list_replicas(rig) == [(("rollout-0",), 3, 0)]


def test_the_master_answers_without_starting_the_state_machine() -> None:
    master = Master(ControlPlane(build_state_machines()))

    def ask() -> object:
        (reply,) = master.handle(Envelope(MASTER, encode(ListVersions())), CallId("agent", 0), 0.0)
        return decode_answer(ListVersions(), reply.value)

    assert ask() == []
    assert "weights" not in master.plane.state_machines

    rig = Rig(trainer=1, rollout=1)
    rig.begin("rollout-0")
    master.plane.state_machines["weights"] = rig.machine
    assert ask() == [(NAME, None, ((("rollout-0",), None, None),))]
