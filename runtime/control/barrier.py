"""Barriers that count members by identity, not arrivals: a pure machine.

A barrier is (scope, name): the scope is a role, or "*" for every actor of the job. It is complete when
each member of its scope has arrived with its newest incarnation; then all are answered at once and the
barrier is forgotten, so the same name can be used again by whoever is released first. Arriving twice
is arriving once, and each of the calls is answered. An arrival ends with its last call: when the caller
gives up (deadlines are the caller's), or when the process is lost.

A barrier that cannot complete any more, since a member is gone for good, breaks: everybody who waits,
and everybody who comes later, gets `BarrierBroken` naming who is missing. A member that is being
restarted is waited for.

Who the members are is told by the machine "actors": {"op": "member", name, role, state, peer, gone, cause}. A member
in the state "removed" is not waited for any more.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from runtime.control.messages import Operation, asked, flag, operation, text
from runtime.control.state_machine import CallId, Effect, Fail, Message, Reply
from runtime.errors import BarrierBroken, MisuseError, join_names

EVERYBODY = "*"
"""The scope that holds every actor of the job."""


@dataclass(slots=True)
class _Member:
    """What a barrier must know of an actor."""

    role: str
    state: str
    peer: str
    gone: bool
    cause: str


_LIVE = ("starting", "running")

_Key = tuple[str, str]
"""Scope and name."""


class Barrier:
    """The machine "barrier". Operations: arrive{name, role?}, and member{…}.

    `arrive` without a role means the caller's own. It is answered {"generation": n}, where n counts
    the completed barriers of the job.
    """

    def __init__(self, visitors: str = "") -> None:
        self._visitors = visitors
        """The role of programs that come and go: "*" leaves them out."""
        self._members: dict[str, _Member] = {}
        self._scopes: dict[str, dict[str, _Member]] = {}
        self._gone: dict[str, set[str]] = {}
        """By scope, its members and those gone for good: an arrival need not look at all members."""
        self._actor_of: dict[str, str] = {}
        """Peer id to actor, of the newest incarnations only."""
        self._arrived: dict[_Key, dict[str, list[CallId]]] = {}
        self._waits: dict[CallId, tuple[_Key, str]] = {}
        self._completed = 0
        self._operations: dict[str, Operation] = {"arrive": self._arrive, "member": self._member}

    # -- the machine --------------------------------------------------------------------------

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        return operation("barrier", self._operations, message)(message, call, now)

    def tick(self, now: float) -> list[Effect]:
        return []

    def get_deadline(self) -> float | None:
        return None

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        self._withdraw(call)
        return []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        for call in [call for call in self._waits if call.client == peer]:
            self._withdraw(call)
        return []

    def explain_wait(self, call: CallId) -> str | None:
        if call not in self._waits:
            return None
        key, _ = self._waits[call]
        names, arrived = self._expected(key[0]), self._arrived[key]
        missing = [_described(n, member) for n, member in names.items() if n not in arrived]
        return (
            f"{_called(key)}: {len(arrived)} of {len(names)} have arrived, "
            f"waiting for {join_names(missing)}"
        )

    def dump(self) -> dict[str, Any]:
        return {
            "members": {name: asdict(member) for name, member in self._members.items()},
            "arrived": [
                [
                    *key,
                    [[name, [list(call) for call in calls]] for name, calls in there.items()],
                ]
                for key, there in self._arrived.items()
            ],
            "completed": self._completed,
        }

    def load(self, state: dict[str, Any]) -> None:
        self._members, self._scopes, self._gone, self._actor_of = {}, {}, {}, {}
        for name, item in state["members"].items():
            self._note(name, _Member(**item))
        self._arrived, self._waits = {}, {}
        for scope, barrier, there in state["arrived"]:
            for actor, calls in there:
                for call in calls:
                    self._enter((scope, barrier), actor, CallId(*call))
        self._completed = state["completed"]

    # -- arrivals -----------------------------------------------------------------------------

    def _arrive(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, name = asked(message, call), text(message, "name")
        actor = self._actor_of.get(call.client)
        if actor is None:
            raise MisuseError(
                f"{call.client} cannot arrive at barrier {name!r}: it is no running actor of the job"
            )
        role = text(message, "role", self._members[actor].role)
        names = self._expected(role)
        if not names:
            roles = sorted({member.role for member in self._members.values()})
            raise MisuseError(
                f"barrier {name!r}: no role {role!r}; the job has {join_names(roles)}"
            )
        if actor not in names:
            raise MisuseError(
                f"{actor} cannot arrive at barrier {name!r} of role {role!r}: it is no member of it; "
                f"members are {join_names(list(names))}"
            )
        broken = self._broken((role, name))
        if broken is not None:
            return [Fail(call, broken)]
        self._enter((role, name), actor, call)
        return self._maybe_complete((role, name))

    def _enter(self, key: _Key, actor: str, call: CallId) -> None:
        calls = self._arrived.setdefault(key, {}).setdefault(actor, [])
        if call not in calls:
            calls.append(call)
        self._waits[call] = (key, actor)

    def _withdraw(self, call: CallId) -> None:
        if call not in self._waits:
            return
        key, actor = self._waits.pop(call)
        arrived = self._arrived[key]
        arrived[actor].remove(call)
        if not arrived[actor]:
            del arrived[actor]
        if not arrived:
            del self._arrived[key]

    # -- ends ---------------------------------------------------------------------------------

    def _maybe_complete(self, key: _Key) -> list[Effect]:
        """Release everybody if everybody is there."""
        if len(self._arrived[key]) < len(self._expected(key[0])):
            return []
        self._completed += 1
        return [Reply(call, {"generation": self._completed}) for call in self._forget(key)]

    def _forget(self, key: _Key) -> list[CallId]:
        calls = [call for calls in self._arrived.pop(key).values() for call in calls]
        for call in calls:
            del self._waits[call]
        return calls

    def _broken(self, key: _Key) -> BarrierBroken | None:
        """The error of a barrier that cannot complete any more."""
        if not self._gone[key[0]]:
            return None
        gone = [name for name, member in self._expected(key[0]).items() if member.gone]
        causes = [f"{name} ({self._members[name].cause or 'ended'})" for name in gone]
        return BarrierBroken(
            f"{_called(key)} cannot complete: gone for good: {join_names(causes)}",
            name=key[1],
            missing=gone,
        )

    # -- members ------------------------------------------------------------------------------

    def _expected(self, scope: str) -> dict[str, _Member]:
        return self._scopes.get(scope, {})

    def _note(self, name: str, member: _Member) -> None:
        self._members[name] = member
        if member.state in _LIVE:
            self._actor_of[member.peer] = name
        for scope in [member.role] if member.role == self._visitors else [member.role, EVERYBODY]:
            self._scopes.setdefault(scope, {})[name] = member
            self._gone.setdefault(scope, set()).discard(name)
            if member.gone:
                self._gone[scope].add(name)

    def _member(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        name, role = text(message, "name"), text(message, "role")
        state, peer = text(message, "state"), text(message, "peer", "")
        new = _Member(role, state, peer, flag(message, "gone"), text(message, "cause", ""))
        old = self._members.get(name)
        if old is not None and old.peer and (old.peer != peer or state not in _LIVE):
            self._actor_of.pop(old.peer, None)
            self.handle_loss(
                old.peer, "ended", now
            )  # What an older incarnation arrived at is void.
        if state == "removed":
            return self._remove(name, role)
        self._note(name, new)
        if not new.gone:
            return []
        effects: list[Effect] = []
        for key in [key for key in self._arrived if key[0] in (role, EVERYBODY)]:
            if (broken := self._broken(key)) is not None:  # "*" does not miss a visitor
                effects += [Fail(call, broken) for call in self._forget(key)]
        return effects

    def _remove(self, name: str, role: str) -> list[Effect]:
        self._members.pop(name, None)
        for scope in self._scopes.keys() & {role, EVERYBODY}:
            self._scopes[scope].pop(name, None)
            self._gone[scope].discard(name)
            if not self._scopes[scope]:
                del self._scopes[scope], self._gone[scope]
        return [effect for key in list(self._arrived) for effect in self._maybe_complete(key)]


def _described(name: str, member: _Member) -> str:
    """A script counts as starting until it joins, though it may have run for long."""
    return name if member.state == "starting" else f"{name} ({member.state})"


def _called(key: _Key) -> str:
    scope, name = key
    return f"barrier {name!r} of " + ("the whole job" if scope == EVERYBODY else f"role {scope!r}")
