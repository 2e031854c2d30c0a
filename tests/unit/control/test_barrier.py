"""Barriers count members, not calls. The whole story stands in `cases/barrier.txt`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.control.barrier import Barrier
from runtime.control.state_machine import CallId, Effect, Fail, Reply, StateMachine
from runtime.errors import BarrierBroken
from tests.support.machine_contract import MachineContract, PlainDataAdapter, Step, ask, tell


class TestBarrier(MachineContract):
    def make(self) -> StateMachine:
        return PlainDataAdapter(Barrier())

    def script(self) -> list[Step]:
        return [
            *(_member(0, f"t-{rank}", 0) for rank in range(2)),
            ask(1, "t-0.0", 1, "arrive", name="x"),
            ask(1, "t-0.0", 2, "arrive", name="x"),
            ask(2, "t-1.0", 1, "arrive", name="y", role="*"),
            ask(3, "t-1.0", 2, "arrive", name="x"),
            ask(3, "t-1.0", 3, "passed", name="x"),
            ask(4, "t-0.0", 3, "arrive", name="z"),
            _member(5, "t-1", 1, state="restarting"),
            _member(6, "t-1", 1, state="failed", gone=True, cause="SIGKILL"),
            ask(7, "t-0.0", 4, "arrive", name="z"),
            ask(7, "t-9.0", 1, "arrive", name="z"),
        ]

    def ended(self, done: Sequence[Step]) -> set[str]:
        return (
            {"t-1.0"} if any(step.message.get("state") == "restarting" for step in done) else set()
        )


def _member(now: float, name: str, incarnation: int, **more: Any) -> Step:
    facts = {"name": name, "role": "t", "peer": f"{name}.{incarnation}", "cause": ""}
    return tell(now, "member", **{**facts, "state": "running", "gone": False, **more})


def _barrier(count: int = 3) -> PlainDataAdapter:
    machine = PlainDataAdapter(Barrier())
    TestBarrier().play(machine, [_member(0, f"t-{rank}", 0) for rank in range(count)])
    return machine


def _arrive(machine: PlainDataAdapter, peer: str, number: int, name: str = "x") -> list[Effect]:
    return machine.handle({"op": "arrive", "name": name}, CallId(peer, number), 0)


def _tell(machine: PlainDataAdapter, name: str, incarnation: int, **more: Any) -> list[Effect]:
    return machine.handle(_member(0, name, incarnation, **more).message, None, 0)


def test_arrivals_of_one_member_never_complete_it() -> None:
    machine = _barrier(3)
    for number in range(5):
        assert _arrive(machine, "t-0.0", number) == []
    _arrive(machine, "t-1.0", 1)
    assert len(_arrive(machine, "t-2.0", 1)) == 7


def test_a_visitor_that_leaves_does_not_break_a_barrier_of_the_whole_job() -> None:
    machine, arrive = (
        PlainDataAdapter(Barrier(visitors="driver")),
        {"op": "arrive", "name": "x", "role": "*"},
    )
    _tell(machine, "t-0", 0)
    _tell(machine, "t-1", 0)
    machine.handle(arrive, CallId("t-0.0", 1), 0)
    assert _tell(machine, "driver-0", 0, role="driver", state="exited", gone=True) == []
    assert machine.handle(arrive, CallId("t-1.0", 1), 0) == [
        Reply(CallId(peer, 1), {"generation": 1}) for peer in ("t-0.0", "t-1.0")
    ]


def test_an_arrival_stands_until_its_last_call_is_given_up() -> None:
    machine = _barrier(2)
    _arrive(machine, "t-0.0", 1)
    _arrive(machine, "t-0.0", 2)
    machine.cancel(CallId("t-0.0", 1), 0)
    assert _arrive(machine, "t-1.0", 1) == [
        Reply(CallId("t-0.0", 2), {"generation": 1}),
        Reply(CallId("t-1.0", 1), {"generation": 1}),
    ]


def test_names_do_not_mix() -> None:
    machine = _barrier(2)
    assert _arrive(machine, "t-0.0", 1, "x") == []
    assert _arrive(machine, "t-1.0", 1, "y") == []
    assert len(_arrive(machine, "t-1.0", 2, "x")) == 2


def test_a_new_process_must_arrive_itself() -> None:
    machine = _barrier(2)
    _arrive(machine, "t-0.0", 1)
    _tell(machine, "t-0", 1)
    assert _arrive(machine, "t-1.0", 1) == []
    assert len(_arrive(machine, "t-0.1", 1)) == 2


def test_a_member_that_is_planned_later_is_waited_for() -> None:
    machine = _barrier(2)
    _arrive(machine, "t-0.0", 1)
    _tell(machine, "t-2", 0, state="expected", peer="")
    assert _arrive(machine, "t-1.0", 1) == []
    assert "t-2 (expected)" in str(machine.explain_wait(CallId("t-1.0", 1)))


def test_breaking_tells_every_barrier_of_the_role_and_of_the_job() -> None:
    machine = _barrier(3)
    _arrive(machine, "t-0.0", 1, "x")
    machine.handle({"op": "arrive", "name": "y", "role": "*"}, CallId("t-1.0", 1), 0)
    effects = _tell(machine, "t-2", 0, state="failed", gone=True, cause="SIGKILL")
    failed = [effect for effect in effects if isinstance(effect, Fail)]
    assert [effect.call for effect in failed] == [CallId("t-0.0", 1), CallId("t-1.0", 1)]
    for effect in failed:
        assert isinstance(effect.error, BarrierBroken)
        assert effect.error.missing == ["t-2"]
    assert machine.dump()["arrived"] == []


def test_another_role_is_not_touched() -> None:
    machine = _barrier(2)
    _tell(machine, "e-0", 0, role="e")
    _arrive(machine, "t-0.0", 1)
    assert _tell(machine, "e-0", 0, role="e", state="failed", gone=True) == []
    assert len(_arrive(machine, "t-1.0", 1)) == 2


def test_nothing_is_kept_of_names_that_were_used() -> None:
    machine = _barrier(2)
    for number in range(100):
        _arrive(machine, "t-0.0", number, f"step-{number}")
        _arrive(machine, "t-1.0", number, f"step-{number}")
    state = machine.dump()
    assert (state["arrived"], state["completed"]) == ([], 100)


def _meet(machine, *peers, name="x"):
    for peer in peers:
        effects = _arrive(machine, peer, 1, name)
    assert len(effects) == len(peers)


def _list_passed(machine, peer, name="x"):
    """Ask a new master, which has only the dumped state."""
    elected = PlainDataAdapter(Barrier())
    elected.load(machine.dump())
    [reply] = elected.handle({"op": "passed", "name": name}, CallId(peer, 9), 0)
    return reply.value


def test_a_restarted_member_learns_who_has_passed_without_it():
    machine = _barrier(3)
    for name in "wx":
        _meet(machine, "t-0.0", "t-1.0", "t-2.0", name=name)
    assert _list_passed(machine, "t-0.0") == []

    _tell(machine, "t-0", 1)
    assert _list_passed(machine, "t-0.1", "w") == ["t-1", "t-2"]
    assert _list_passed(machine, "t-0.1", "new") == []
    _arrive(machine, "t-0.1", 1)
    _tell(machine, "t-1", 1)
    assert _list_passed(machine, "t-1.1") == ["t-2"]


def test_members_that_have_all_restarted_meet_anew():
    machine = _barrier(2)
    _meet(machine, "t-0.0", "t-1.0")
    _tell(machine, "t-0", 1)
    _tell(machine, "t-1", 1)
    assert _list_passed(machine, "t-0.1") == []

    _meet(machine, "t-0.1", "t-1.1")
    _tell(machine, "t-0", 2)
    assert _list_passed(machine, "t-0.2") == ["t-1"]


def test_a_barrier_to_which_a_process_comes_twice_is_not_passed_for_good():
    machine = _barrier(3)
    _meet(machine, "t-0.0", "t-1.0", "t-2.0")
    _tell(machine, "t-0", 1)
    _arrive(machine, "t-1.0", 1)
    assert _list_passed(machine, "t-0.1") == []

    _arrive(machine, "t-0.1", 1)
    _arrive(machine, "t-2.0", 1)
    _tell(machine, "t-0", 2)
    assert _list_passed(machine, "t-0.2") == []


def test_what_is_remembered_grows_neither_with_steps_nor_with_restarts_or_roles():
    machine = _barrier(2)
    sizes = set()
    for step in range(100, 200):
        _tell(machine, "t-1", step)
        _meet(machine, "t-0.0", f"t-1.{step}", name=f"step-{step}")
        _tell(machine, f"e{step}-0", 0, role=f"e{step}")
        _meet(machine, f"e{step}-0.0")
        _tell(machine, f"e{step}-0", 0, role=f"e{step}", state="removed")
        if step >= 160:
            sizes.add(len(str(machine.dump())))
    assert len(sizes) == 1
