"""Check each step of the state machines against models that are simpler than they are.

Each machine of a simulated plane is wrapped in a `Watched`, which tells the `Referee` what went in
and what came out. The referee never forgets anything, so it sees what a bounded machine may get
wrong: an answer given twice, a command run twice, somebody released who had left.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from runtime.base.messages import encode
from runtime.control.state_machine import (
    CallId,
    Effect,
    Event,
    Fail,
    Reply,
    StateMachine,
    WaitReason,
    is_query,
)
from runtime.errors import BarrierBroken, RuntimeFault, VersionConflict
from tests.support.machine_contract import encode_reply

HEARTBEAT_TIMEOUT = 3.0


class Violation(BaseException):
    """Something happened that must never happen.

    No `Exception`: the plane would answer a request with that.
    """


def demand(good: bool, *story: object) -> None:
    if not good:
        raise Violation(" ".join(str(part) for part in story))


class Watched:
    """A machine, and a referee who sees all that it is told and answers."""

    def __init__(self, name: str, machine: StateMachine, referee: Referee) -> None:
        self.name = name
        self.machine = machine
        self._referee = referee
        self.accepts = machine.accepts
        self.listens_to = machine.listens_to

    def handle(self, request: Any, call: CallId | None, now: float) -> list[Effect]:
        message = encode(request)
        if is_query(self.machine, message):
            (answer,) = self.machine.handle(request, call, now)
            self._referee.questioned(self.name, message, encode_reply(answer), now)
            return [answer]
        self._referee.before(self.name, message, call)
        before = self.machine.dump() if self._referee.doubtful() else None
        try:
            effects = self.machine.handle(request, call, now)
        except RuntimeFault as error:
            if before is not None:
                demand(self.machine.dump() == before, self.name, "changed, then refused", message)
            self._referee.refused(self.name, message, call, error, now)
            raise
        self._referee.handled(self.name, message, call, effects, now)
        return effects

    def handle_event(self, event: Event, now: float) -> list[Effect]:
        effects = self.machine.handle_event(event, now)
        message = encode(event)
        self._referee.handled(self.name, {"op": message["event"], **message}, None, effects, now)
        return effects

    def tick(self, now: float) -> list[Effect]:
        effects = self.machine.tick(now)
        due = self.machine.get_deadline()
        demand(due is None or due > now, self.name, "is due", due, "after its tick at", now)
        self._referee.ticked(self.name, effects, now)
        return effects

    def get_deadline(self) -> float | None:
        return self.machine.get_deadline()

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        self._referee.waiting.pop(call, None)
        effects = self.machine.cancel(call, now)
        self._referee.ticked(self.name, effects, now)
        return effects

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        self._referee.handle_loss(self.name, peer)
        effects = self.machine.handle_loss(peer, cause, now)
        self._referee.ticked(self.name, effects, now)
        return effects

    def explain_wait(self, call: CallId) -> WaitReason | None:
        return self.machine.explain_wait(call)

    def dump(self) -> dict[str, Any]:
        return self.machine.dump()

    def load(self, state: dict[str, Any]) -> None:
        self.machine.load(state)


@dataclass
class Actor:
    """What the machine "membership" has said of one. The umpire checks that against the truth."""

    role: str
    peer: str
    live: bool
    final: bool


class Referee:
    """Sees the machines of one plane, in log order."""

    def __init__(self, doubtful: Callable[[], bool]) -> None:
        self.doubtful = doubtful
        """Whether to look closer this time (some checks are dear)."""
        self.executed: set[CallId] = set()
        self.waiting: dict[CallId, tuple[str, dict[str, Any]]] = {}
        self.gone: set[str] = set()
        self.actors: dict[str, Actor] = {}
        self.keys: dict[str, tuple[Any, int, float | None]] = {}
        self.version = 0
        self.names: dict[str, tuple[str, Any]] = {}
        self.releases = 0
        self.ears: dict[str, Callable[[dict[str, Any]], None]] = {}
        """By machine: somebody else who is told what it took."""
        self._deleted = False

    # -- what goes in -------------------------------------------------------------------------

    def before(self, machine: str, message: dict[str, Any], call: CallId | None) -> None:
        if call is None:
            return
        demand(call not in self.executed, call, "is run a second time:", message)
        demand(call.client not in self.gone, call, "of a lost process is heard:", message)
        self.executed.add(call)
        self.waiting[call] = (machine, message)

    def refused(
        self,
        machine: str,
        message: dict[str, Any],
        call: CallId | None,
        error: RuntimeFault,
        now: float,
    ) -> None:
        if call is not None:
            self.waiting.pop(call)
        if machine == "kv":
            demand(isinstance(error, VersionConflict), "kv refused", message, error)
            found = self._kept(message["key"], now)[1]
            demand(message["if_version"] != found, "kv refused a true condition", message, found)

    def handled(
        self,
        machine: str,
        message: dict[str, Any],
        call: CallId | None,
        effects: list[Effect],
        now: float,
    ) -> None:
        check = getattr(self, f"_{machine}", None)
        if check is not None:
            check(message, call, now)
        if machine in self.ears:
            self.ears[machine](message)
        self._effects(machine, effects, now)

    def ticked(self, machine: str, effects: list[Effect], now: float) -> None:
        self._effects(machine, effects, now)

    def handle_loss(self, machine: str, peer: str) -> None:
        self.waiting = {call: asked for call, asked in self.waiting.items() if call.client != peer}
        self.gone.add(peer)
        self.names = {name: item for name, item in self.names.items() if item[0] != peer}

    # -- what comes out -----------------------------------------------------------------------

    def _effects(self, machine: str, effects: list[Effect], now: float) -> None:
        released: list[tuple[CallId, dict[str, Any]]] = []
        for effect in effects:
            if not isinstance(effect, Reply | Fail):
                continue
            asked = self.waiting.pop(effect.call, None)
            demand(asked is not None, effect, "answers what was answered, withdrawn or lost")
            assert asked is not None
            demand(asked[0] == machine, effect, "answers a call of", asked[0])
            if machine == "barrier" and isinstance(effect, Reply):
                released.append((effect.call, asked[1]))
            check = getattr(self, f"_{machine}_answer", None)
            if check is not None:
                check(asked[1], encode_reply(effect), now)
        for key in {_barrier_key(self, *one) for one in released}:
            self._barrier_released(
                key, [one for one in released if _barrier_key(self, *one) == key]
            )

    def at_rest(self, now: float) -> None:
        """After a whole entry: nobody waits for what is there."""
        for call in self.waiting:
            demand(call.client not in self.gone, call, "of a lost process still waits")
        there: dict[tuple[str, str], set[str]] = {}
        for call, message in self._arrivals():
            there.setdefault(_barrier_key(self, call, message), set()).add(self._actor_of(call))
        for key, names in there.items():
            scope = self._scope(key[0])
            demand(names != set(scope), "barrier", key, "is complete and waits")
            gone = [name for name in scope if self.actors[name].final]
            demand(not gone, "barrier", key, "waits for", gone)

    def questioned(self, machine: str, message: dict[str, Any], answer: Effect, now: float) -> None:
        check = getattr(self, f"_{machine}_answer", None)
        if check is not None and isinstance(answer, Reply):
            check(message, answer, now)

    # -- actors -------------------------------------------------------------------------------

    def _membership_answer(self, message: dict[str, Any], effect: Reply | Fail, now: float) -> None:
        if message["op"] == "resolve":
            demand(
                effect.value["peer"] not in self.gone,
                "resolve gave a process that is gone:",
                effect,
            )

    def _barrier(self, message: dict[str, Any], call: CallId | None, now: float) -> None:
        if message["op"] == "member":
            live = message["state"] in ("starting", "running")
            self.actors[message["name"]] = Actor(
                message["role"], message["peer"], live, message["gone"]
            )
            if message["state"] == "removed":
                del self.actors[message["name"]]

    # -- barrier ------------------------------------------------------------------------------

    def _arrivals(self) -> list[tuple[CallId, dict[str, Any]]]:
        return [
            (call, message) for call, (name, message) in self.waiting.items() if name == "barrier"
        ]

    def _actor_of(self, call: CallId) -> str:
        return call.client.rpartition(".")[0]

    def _scope(self, role: str) -> list[str]:
        return [name for name, actor in self.actors.items() if role in ("*", actor.role)]

    def _barrier_released(
        self, key: tuple[str, str], released: list[tuple[CallId, dict[str, Any]]]
    ) -> None:
        self.releases += 1
        there = set()
        for call, _ in released:
            name = self._actor_of(call)
            actor = self.actors[name]
            demand(
                actor.peer == call.client and actor.live, key, "counted", call, "but it is", actor
            )
            there.add(name)
        missing = set(self._scope(key[0])) - there
        demand(not missing, key, "was released without", missing)
        left = [
            call for call, message in self._arrivals() if _barrier_key(self, call, message) == key
        ]
        demand(not left, key, "was released and left behind", left)

    def _barrier_answer(self, message: dict[str, Any], effect: Reply | Fail, now: float) -> None:
        if isinstance(effect, Fail):
            demand(isinstance(effect.error, BarrierBroken), effect.error)
            for name in effect.error.missing:  # type: ignore[attr-defined]
                demand(not self.actors[name].live, "broken by", name, "which lives")

    # -- kv -----------------------------------------------------------------------------------

    def _kept(self, key: str, now: float) -> tuple[Any, int]:
        value, version, expires = self.keys.get(key, (None, 0, None))
        return (None, 0) if expires is not None and expires <= now else (value, version)

    def _kv(self, message: dict[str, Any], call: CallId | None, now: float) -> None:
        key = message["key"]
        wanted = message.get("if_version")
        if wanted is not None:
            found = self._kept(key, now)[1]
            demand(wanted == found, "kv took a false condition", message, found)
        if message["op"] == "put":
            self.version += 1
            ttl_s = message.get("ttl_s")
            self.keys[key] = (
                message.get("value"),
                self.version,
                None if ttl_s is None else now + ttl_s,
            )
        elif message["op"] == "delete":
            self._deleted = self._kept(key, now)[1] > 0
            self.keys.pop(key, None)

    def _kv_answer(self, message: dict[str, Any], effect: Reply | Fail, now: float) -> None:
        assert isinstance(effect, Reply)
        value, version = self._kept(message["key"], now)
        if message["op"] == "delete":
            demand(effect.value == {"deleted": self._deleted}, effect, self._deleted)
        elif message["op"] == "put":
            demand(effect.value == {"version": self.version}, effect, self.version)
        else:
            found = (effect.value["value"], effect.value["version"])
            demand(found == (value, version), message, "gave", found, "not", (value, version))
            if message["op"] == "watch":
                demand(version != message.get("since", 0), message, "is no news")

    # -- directory ----------------------------------------------------------------------------

    def _directory(self, message: dict[str, Any], call: CallId | None, now: float) -> None:
        if message["op"] == "register":
            assert call is not None
            owner = self.names.get(message["name"], (call.client,))[0]
            demand(owner == call.client, message, "taken from", owner)
            self.names[message["name"]] = (call.client, message.get("value"))

    def _directory_answer(self, message: dict[str, Any], effect: Reply | Fail, now: float) -> None:
        if message["op"] == "lookup":
            assert isinstance(effect, Reply)
            found = (effect.value["owner"], effect.value["value"])
            demand(found == self.names.get(message["name"]), message, "gave", found)


def _barrier_key(referee: Referee, call: CallId, message: dict[str, Any]) -> tuple[str, str]:
    name = call.client.rpartition(".")[0]
    demand(name in referee.actors, call, "of a removed actor is at a barrier")
    own = referee.actors[name].role
    return message.get("role", own), message["name"]
