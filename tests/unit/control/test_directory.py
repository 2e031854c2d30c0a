"""Names and their owners."""

from __future__ import annotations

import pytest

from runtime.control.directory import ListNames, NameDirectory, RegisterName
from runtime.control.events import NameVacated
from runtime.control.membership.events import ActorsRestarting
from runtime.control.state_machine import CallId, Changed, Reply, StateMachine
from runtime.errors import MisuseError
from tests.support.machine_contract import MachineContract, PlainDataAdapter, Step, ask


class TestDirectory(MachineContract):
    def make(self) -> StateMachine:
        return PlainDataAdapter(NameDirectory())

    def script(self) -> list[Step]:
        return [
            ask(0, "a.0", 1, "lookup", name="q"),
            ask(1, "b.0", 1, "register", name="q", value=1),
            ask(2, "c.0", 1, "register", name="q", value=2),
            ask(3, "c.0", 3, "lookup", name="r"),
            ask(4, "c.0", 4, "names"),
            ask(5, "b.0", 2, "register", name="q", last=True),
            ask(6, "a.0", 2, "lookup", name="q"),
        ]


def _register(machine: PlainDataAdapter, owner: str, number: int, value: object = 1) -> object:
    message = {"op": "register", "name": "q", "value": value}
    return machine.handle(message, CallId(owner, number), 0)


def test_a_name_waits_for_its_owner() -> None:
    machine, lookup = (
        PlainDataAdapter(NameDirectory()),
        ({"op": "lookup", "name": "q"}, CallId("c.0", 1), 0),
    )
    (later,) = machine.handle(*lookup)
    assert later.why == "waiting for somebody to own the name 'q'"
    assert _register(machine, "o.0", 1, "here") == [
        Reply(CallId("o.0", 1), True),
        Changed(later.topic),
    ]
    assert machine.handle(*lookup) == [Reply(CallId("c.0", 1), {"owner": "o.0", "value": "here"})]


def test_a_second_living_owner_is_refused() -> None:
    machine = PlainDataAdapter(NameDirectory())
    _register(machine, "o.0", 1)
    with pytest.raises(MisuseError, match=r"'q' is owned by o.0, which is alive"):
        _register(machine, "p.0", 1)


def test_the_owner_may_say_it_again_and_change_its_value() -> None:
    machine = PlainDataAdapter(NameDirectory())
    _register(machine, "o.0", 1, 1)
    _register(machine, "o.0", 2, 2)
    assert machine.dump()["names"]["q"]["value"] == 2


def test_a_name_is_free_when_its_owner_is_lost_or_gives_it_back() -> None:
    machine = PlainDataAdapter(NameDirectory())
    _register(machine, "o.0", 1)
    machine.handle_loss("o.0", "SIGKILL", 0)
    _register(machine, "p.0", 1)
    machine.handle({"op": "register", "name": "q", "last": True}, CallId("p.0", 2), 0)
    assert _register(machine, "o.1", 1)[0] == Reply(CallId("o.1", 1), True)


def test_the_names_of_one_owner_can_be_listed() -> None:
    machine = PlainDataAdapter(NameDirectory())
    _register(machine, "o.0", 1)
    for owner, names in ("o.0", ["q"]), ("p.0", []):
        (answer,) = machine.handle({"op": "names", "owner": owner}, CallId("c.0", 1), 0)
        assert answer == Reply(CallId("c.0", 1), names)


def test_a_last_value_goes_when_the_actor_that_has_left_it_restarts() -> None:
    directory = NameDirectory()
    for owner in ("a-0", "a-1"):
        directory.handle(RegisterName(owner, last=True), CallId(f"{owner}.0", 1), 0)
    directory.handle_event(ActorsRestarting("a", ["a-0"], [], 1, 3, None), 0)
    assert directory.handle(ListNames(), CallId("b-0.0", 1), 0)[0].value == ["a-1"]


@pytest.mark.parametrize(("restarted", "names"), [("owner-0", []), ("reader-0", ["q"])])
def test_the_last_value_of_a_stand_in_goes_only_when_the_dead_owner_restarts(restarted, names):
    directory = NameDirectory()
    call = CallId("reader-0.0", 1)
    assert directory.handle(RegisterName("q", stands_in=True), call, 0) == [Reply(call, False)]
    directory.handle_event(NameVacated("q", "owner-0.0", vacancy={}), 0)
    assert directory.handle(RegisterName("q", stands_in=True), call, 0)[0].value
    directory.handle(RegisterName("q", last=True), call, 0)
    directory.handle_event(ActorsRestarting(restarted[:-2], [restarted], [], 1, 3, None), 0)
    assert directory.handle(ListNames(), call, 0)[0].value == names
