"""The plane: first answers, forgetting, fencing, handing on."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from runtime.base.messages import decode, encode
from runtime.control.commits.events import HeldStepsLost
from runtime.control.kv import KvStore
from runtime.control.locks import Locks
from runtime.control.master import Master
from runtime.control.membership.messages import PackedUpdate
from runtime.control.messages import EncodedError, Envelope, Withdraw, decode_error, encode_error
from runtime.control.plane import ControlPlane, TickEntry, build_state_machines
from runtime.control.state_machine import CallId, Changed, Effect, Emit, Fail, Reply, StateMachine
from runtime.errors import BarrierBroken, MisuseError, RuntimeFault, VersionConflict, WireError
from runtime.weights.control.state_machine import WeightUpdates
from tests.support.machine_contract import MachineContract, Step, ask
from tests.unit.control.cluster import actors, begin
from tests.unit.control.rig import role

_A, _B = "t-0.00000000", "t-1.00000000"
AGENT = "agent-0.x"
_BEGIN = begin(actors(("t", 2)))
_KILLED = {"op": "exited", "peer": _A, "cause": "SIGKILL", "signal": 9, "error": {"final": True}}


class _PlainDataPlane(ControlPlane):
    """A plane that takes its commands as they travel."""

    def handle(self, command: Any, call: CallId, now: float) -> list[Effect]:
        return super().handle(decode(command, Envelope | Withdraw), call, now)


class TestPlane(MachineContract):
    def make(self) -> StateMachine:
        return _PlainDataPlane(build_state_machines())

    def is_query(self, step: Step) -> bool:
        return False

    def script(self) -> list[Step]:
        def plane(
            now: float, client: str, number: int, machine: str, op: str, **fields: Any
        ) -> Step:
            message = {"op": op, **fields}
            return ask(float(now), client, number, "ask", machine=machine, message=message, open=[])

        return [
            plane(0, AGENT, 1, "membership", **_BEGIN),
            plane(1, _B, 1, "membership", "join", address="mem://a"),
            plane(2, _B, 2, "barrier", "arrive", name="x"),
            plane(3, _A, 1, "kv", "put", key="k", value=1, ttl_s=2),
            plane(5, AGENT, 5, "membership", **_KILLED),
            plane(6, _A, 2, "kv", "delete", key="k"),
        ]

    def test_unknown_calls_and_peers_are_ignored(self) -> None:
        for machine, _, _, now in self.points():
            assert machine.handle_loss("nobody", "SIGKILL", now) == []

    def test_an_unknown_operation_is_refused_and_changes_nothing(self) -> None:
        for machine, _, _, now in self.points():
            with pytest.raises(WireError, match="no such thing"):
                machine.handle({"op": "no such thing"}, CallId("c", 1), now)


def _plane() -> ControlPlane:
    """Two running trainers."""
    plane = ControlPlane(build_state_machines())
    _ask(plane, "agent", 1, "membership", _BEGIN)
    return plane


def _ask(
    plane: ControlPlane,
    client: str,
    number: int,
    machine: str,
    message: Any,
    open: Any = (),
    now: float = 0,
) -> list[Effect]:
    command = Envelope(machine, message, open=list(open))
    return [
        e for e in plane.handle(command, CallId(client, number), now) if not isinstance(e, Changed)
    ]


def _put(plane: ControlPlane, number: int, open: Any = ()) -> list[Effect]:
    return _ask(plane, _A, number, "kv", {"op": "put", "key": "k", "value": number}, open)


def test_a_command_sent_again_gets_the_first_answer() -> None:
    plane = _plane()
    first = _put(plane, 1)
    assert first == [Reply(CallId(_A, 1), {"version": 1})]
    assert _put(plane, 1) == first
    assert _put(plane, 2) == [Reply(CallId(_A, 2), {"version": 2})]


def test_a_refusal_is_kept_like_any_answer() -> None:
    plane = _plane()
    _put(plane, 1)
    message = {"op": "put", "key": "k", "value": 0, "if_version": 0}
    (first,) = _ask(plane, _A, 2, "kv", message)
    (again,) = _ask(plane, _A, 2, "kv", message)
    assert isinstance(first, Fail)
    assert isinstance(again, Fail)
    assert isinstance(again.error, VersionConflict)
    assert (str(again.error), again.error.found) == (str(first.error), 1)


def test_a_command_sent_again_while_it_waits_waits_once() -> None:
    plane = _plane()
    arrive = {"op": "arrive", "name": "x"}
    assert _ask(plane, _A, 1, "barrier", arrive) == []
    assert _ask(plane, _A, 1, "barrier", arrive) == []
    released = _ask(plane, _B, 1, "barrier", arrive)
    assert [effect.call for effect in released] == [CallId(_A, 1), CallId(_B, 1)]


def test_what_the_client_is_through_with_is_forgotten_and_never_run_again() -> None:
    plane = _plane()
    _put(plane, 1)
    _put(plane, 2, open=[1])
    assert plane.dump()["clients"][_A]["outcomes"].keys() == {1, 2}
    _put(plane, 3, open=[1])
    assert plane.dump()["clients"][_A]["outcomes"].keys() == {1, 3}
    assert _put(plane, 2) == []
    assert _put(plane, 1) == [Reply(CallId(_A, 1), {"version": 1})]


def test_a_command_under_way_cannot_open_a_number_again() -> None:
    # Number 2 closes 1, and then 3 arrives with a list that still has 1.
    plane = _plane()
    _put(plane, 1)
    _put(plane, 2, open=[])
    _put(plane, 3, open=[1, 2])
    assert _put(plane, 1) == []


def test_a_wait_that_the_client_no_longer_wants_is_withdrawn() -> None:
    plane = _plane()
    _ask(plane, _A, 1, "barrier", {"op": "arrive", "name": "x"})
    _put(plane, 2, open=[])
    assert _ask(plane, _B, 1, "barrier", {"op": "arrive", "name": "x"}) == []
    assert plane.explain_wait(CallId(_A, 1)) is None


def test_a_withdrawal_brings_the_reason_or_the_answer_that_was_in_time() -> None:
    plane = _plane()
    arrive = {"op": "arrive", "name": "x"}
    _ask(plane, _A, 1, "barrier", arrive)
    (reply,) = plane.handle(Withdraw(1, open=[1]), CallId(_A, 2), 0)
    assert isinstance(reply, Reply)
    assert reply.value["answer"] is None
    assert "waiting for t-1" in reply.value["why"]
    _ask(plane, _A, 3, "barrier", arrive)
    _ask(plane, _B, 1, "barrier", arrive)
    (reply,) = plane.handle(Withdraw(3, open=[3]), CallId(_A, 4), 0)
    assert isinstance(reply, Reply)
    assert reply.value["answer"] == ["value", {"generation": 1}]


def test_a_cancellation_that_overtakes_its_command_still_counts() -> None:
    plane = _plane()
    assert plane.cancel(CallId(_A, 5), 0) == []
    assert _put(plane, 5) == []
    assert _ask(plane, _A, 6, "kv", {"op": "get", "key": "k"}) == [
        Reply(CallId(_A, 6), {"value": None, "version": 0, "lease": None})
    ]


def test_a_lost_process_is_forgotten_everywhere_and_not_heard_again() -> None:
    plane = _plane()
    _ask(plane, _A, 1, "directory", {"op": "register", "name": "q", "value": 1})
    _ask(plane, _A, 2, "barrier", {"op": "arrive", "name": "x"})
    effects = _ask(plane, "agent", 2, "membership", _KILLED)
    assert {encode(e.event)["event"] for e in effects if isinstance(e, Emit)} == {
        "lost",
        "member",
        "rank exited",
    }
    assert _A not in plane.dump()["clients"]
    assert plane.state_machines["directory"].dump()["names"] == {}
    (refused,) = _put(plane, 3)
    assert isinstance(refused, Fail)
    assert "declared lost (SIGKILL)" in str(refused.error)
    assert plane.handle_loss(_A, "SIGKILL", 1) == []


def test_a_lost_hosts_held_steps_are_given_up_by_the_restart_that_the_loss_causes() -> None:
    """A loss that was left for the job's end would fail a job that has recovered."""
    plane = ControlPlane(build_state_machines())
    job = {"nodes": [{"name": "h0"}, {"name": "h1"}], "roles": [role("t", 1)]}
    _ask(plane, "agent-0", 1, "membership", _BEGIN | job)
    _ask(plane, "agent-1", 1, "membership", {"op": "agent", "node": 1, "address": "a"})
    holding = {"op": "holding", "role": "t", "peer": _A, "is_holding": True}
    _ask(plane, "agent-0", 2, "commits", holding)

    effects = plane.handle_loss("agent-0", "host unreachable", 1)
    events = [effect.event for effect in effects if isinstance(effect, Emit)]
    assert HeldStepsLost("t", "", "a host that held a part is lost (host unreachable)") in events


def test_a_death_reaches_the_barrier_in_the_same_entry() -> None:
    plane = _plane()
    _ask(plane, _B, 1, "barrier", {"op": "arrive", "name": "x"})
    effects = _ask(plane, "agent", 2, "membership", _KILLED)
    broken = [e for e in effects if isinstance(e, Fail)]
    assert [e.call for e in broken] == [CallId(_B, 1)]
    assert isinstance(broken[0].error, BarrierBroken)


def test_unknown_machines_and_operations_are_named() -> None:
    plane = _plane()
    (failed,) = _ask(plane, _A, 1, "queue", {"op": "x"})
    assert "no state machine 'queue'; there are barrier, broadcasts" in str(failed)
    (failed,) = _ask(plane, _A, 2, "locks", {"op": "dance"})
    assert "locks has no operation 'dance'; it has acquire, acquire share, release" in str(failed)


def test_log_time_never_goes_back() -> None:
    plane = _plane()
    _ask(plane, _A, 1, "kv", {"op": "put", "key": "k", "value": 1, "ttl_s": 5}, now=100)
    _ask(plane, _A, 2, "kv", {"op": "put", "key": "l", "value": 1, "ttl_s": 5}, now=50)
    assert plane.get_deadline() == 105
    plane.apply(TickEntry(104))
    assert plane.state_machines["kv"].dump()["entries"].keys() == {"k", "l"}
    plane.apply(TickEntry(105))
    assert plane.state_machines["kv"].dump()["entries"].keys() == set()


def test_memory_of_the_lost_is_bounded() -> None:
    plane = _plane()
    for number in range(5000):
        plane.handle_loss(f"x.{number}", "exit 0", 0)
    assert len(plane.dump()["fenced"]) == 4096


def test_the_processes_of_a_lost_host_are_news_and_are_never_forgotten() -> None:
    plane = _plane()
    plane.handle_loss("agent", "host unreachable", 0)
    for number in range(5000):
        plane.handle_loss(f"x.{number}", "exit 0", 0)
    assert plane.refuse_if_fenced(CallId("agent", 2))
    assert plane.refuse_if_fenced(CallId(_A, 1))
    (news,) = _ask(plane, "other", 1, "membership", {"op": "news", "since": 0})
    assert isinstance(news, Reply)
    assert _A in decode(news.value, PackedUpdate).unpack().lost


@pytest.mark.parametrize(
    "error",
    [MisuseError("no"), VersionConflict("no", "k", 1, 2), BarrierBroken("no", "x", ["t-1"])],
)
def test_an_error_of_ours_survives_being_written_down(error: RuntimeFault) -> None:
    again = decode_error(encode_error(error))
    assert (type(again), str(again), vars(again)) == (type(error), str(error), vars(error))


def test_an_error_of_an_unknown_class_is_still_one_of_ours() -> None:
    again = decode_error(EncodedError("os.system", ["hm"], {}))
    assert type(again) is RuntimeFault
    assert "os.system: hm" in str(again)


def test_a_number_out_of_range_is_refused() -> None:
    odd = {"op": "put", "key": "k", "value": 1, "ttl_s": 10**400}
    (failed,) = _ask(_plane(), _A, 1, "kv", odd)
    assert isinstance(failed, Fail)
    assert "'put' needs 'ttl_s' of type float" in str(failed.error)


def test_an_error_that_no_machine_has_thought_of_ends_its_request_only() -> None:
    class Overflowing(Locks):
        def handle(self, request: Any, call: CallId, now: float) -> list[Effect]:
            raise OverflowError("too large")

    plane = ControlPlane({"locks": Overflowing(), "kv": KvStore()})
    (failed,) = _ask(plane, _A, 1, "locks", {"op": "acquire", "name": "l", "claim": "c"})
    assert isinstance(failed, Fail)
    assert (failed.call, type(failed.error)) == (CallId(_A, 1), OverflowError)
    assert str(decode_error(encode_error(failed.error))).startswith("OverflowError: ")
    assert _put(plane, 2) == [Reply(CallId(_A, 2), {"version": 1})]


def _query_weights(plane: ControlPlane) -> list[Effect]:
    query = Envelope("weights", {"op": "newest", "name": "model"}, open=[])
    return Master(plane).handle(query, CallId(_B, 1), 0)


def test_a_query_starts_a_feature_on_all_voters() -> None:
    master = _plane()
    voter = _plane()
    master.journal = []
    assert "weights" not in master.state_machines

    assert _query_weights(master) == [Reply(CallId(_B, 1), None)]
    _query_weights(master)

    (entry,) = master.journal
    voter.apply(pickle.loads(entry))
    assert "weights" in voter.state_machines
    assert voter.dump() == master.dump()


def test_a_feature_that_starts_late_knows_the_actors_as_if_it_had_always_run() -> None:
    early = ControlPlane({**build_state_machines(), "weights": WeightUpdates()})
    late = ControlPlane(build_state_machines())
    for plane in (early, late):
        _ask(plane, "agent", 1, "membership", _BEGIN)
        _ask(plane, _B, 1, "membership", {"op": "join", "address": "mem://b"})
        _ask(plane, "agent", 2, "membership", _KILLED)
    successor = ControlPlane(build_state_machines())
    successor.load(late.dump())

    successor.start_feature_if_needed("weights", 0)

    assert len(successor.dump()["state_machines"]["weights"]["roster"]["workers"]) == 2
    assert successor.dump() == early.dump()


def test_a_snapshot_decides_which_features_run() -> None:
    master = _plane()
    master.start_feature_if_needed("weights", 0)
    deposed_master = _plane()
    deposed_master.start_feature_if_needed("shard_leases", 0)

    deposed_master.load(master.dump())

    assert list(deposed_master.state_machines) == list(master.state_machines)
    assert deposed_master.dump() == master.dump()
