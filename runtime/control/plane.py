"""The control plane: machines that it does not know, one log of entries, answers given once.

Everything that changes the plane is an `LogEntry`: a message, a tick, a caller that gave up, a process
that was lost. `apply` is the only way in, and what it does depends on nothing but the entries so far; so
the same entries on another voter give the same state, waiting callers included. `handle`, `tick`, `cancelled`
and `lost` make one each.

A command carries a `CallId`, (client, number), that stays the same when it is sent again. The plane
keeps each answer until the client no longer asks for it: every command brings the numbers that are
still `open` over there, and whatever is lower and not among them is forgotten and never run again.

What machines emit can concern other machines. These events are handed on in the same entry: "lost"
(to `lost` of every machine), "member" (as a message to those that listen) and "save" (to "membership").
A process that was lost is fenced: nothing that it says later is heard.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from runtime.control.barrier import Barrier
from runtime.control.commits.state_machine import Commits
from runtime.control.directory import NameDirectory
from runtime.control.kv import KvStore
from runtime.control.locks import Locks
from runtime.control.membership.state_machine import Membership
from runtime.control.messages import asked, decode_error, encode_error, mapping, text, whole
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import CallId, Effect, Emit, Fail, Machine, Message, Reply
from runtime.errors import MisuseError, join_names

_FENCED_KEPT = 4096
"""So many processes that have exited are remembered; the oldest are forgotten first."""
_LISTENERS = ("barrier", "commits")
"""The machines that are told of each "member" event."""


class LogEntry(NamedTuple):
    """One thing that happens to the plane, stamped with log time (seconds)."""

    kind: Literal["message", "tick", "cancelled", "lost"]
    now: float
    message: Message | None = None
    call: CallId | None = None
    peer: str = ""
    cause: str = ""


@dataclass(slots=True)
class _Client:
    """What is owed to one client."""

    newest: int = -1
    open: set[int] = field(default_factory=set)
    """Of the numbers below `newest`, those that it still wants an answer to."""
    waiting: dict[int, str] = field(default_factory=dict)
    """Number of an unanswered command, and the machine that has it."""
    answers: dict[int, list[Any]] = field(default_factory=dict)
    """["value", value], ["error", state], or ["withdrawn"], by number."""

    def wants(self, number: int) -> bool:
        return number >= self.newest or number in self.open


def build_state_machines(visitors: str = "") -> dict[str, Machine]:
    """The machines that every job's control plane has. `visitors`: the role of programs that attach."""
    return {
        "membership": Membership(visitors),
        "barrier": Barrier(visitors),
        "kv": KvStore(),
        "locks": Locks(),
        "directory": NameDirectory(),
        "commits": Commits(),
        "shard_leases": ShardLeases(),
    }


class ControlPlane:
    """Composes machines and is one itself.

    Messages: ask{machine, message, open}, withdraw{id, open} -> {"why", "answer"}.
    `open`: numbers of the client's earlier commands that it has no answer to yet. A
    withdrawal that comes too late hands over the answer: a wait is either withdrawn or answered.
    """

    def __init__(self, machines: Mapping[str, Machine]) -> None:
        self._machines = dict(machines)
        self._listeners = [name for name in _LISTENERS if name in machines]
        self._clients: dict[str, _Client] = {}
        self._fenced: dict[str, str] = {}
        self._may_still_run: set[str] = set()
        """The agents and workers of lost hosts. They stay fenced for ever."""
        self._stamp = 0.0
        self.agents: dict[str, dict[str, Any]] = {}
        """Those that are not lost, each with the event "agent" that told of it."""
        self.is_over = False
        """The job has ended."""
        self.journal: list[bytes] | None = None
        """Gets each entry, for the other voters."""

    @property
    def machines(self) -> Mapping[str, Machine]:
        """The machines by name: to be read, never to be changed."""
        return self._machines

    def refusal(self, call: CallId) -> list[Effect]:
        """The answer to a process that was lost; nothing for any other."""
        if (cause := self._fenced.get(call.client)) is None:
            return []
        # An agent's id means nothing to the user, who reads this in the last screen of its host.
        who = "this host" if call.client.startswith("@agent") else call.client
        return [Fail(call, MisuseError(f"{who} was declared lost ({cause}); it is not heard"))]

    def apply(self, entry: LogEntry) -> list[Effect]:
        """Take the next entry of the log. Log time never goes back."""
        if self.journal is not None:
            self.journal.append(pickle.dumps(entry))
        self._stamp = now = max(self._stamp, entry.now)
        if entry.kind == "tick":
            return self._apply_tick(now)
        if entry.kind == "lost":
            return self._apply_lost(entry.peer, entry.cause, now)
        assert entry.call is not None
        if entry.kind == "cancelled":
            return self._apply_cancelled(entry.call, now)
        assert entry.message is not None
        return self._apply_message(entry.message, entry.call, now)

    # -- the machine --------------------------------------------------------------------------

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        return self.apply(LogEntry("message", now, message, asked(message, call)))

    def tick(self, now: float) -> list[Effect]:
        return self.apply(LogEntry("tick", now))

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return self.apply(LogEntry("cancelled", now, call=call))

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        return self.apply(LogEntry("lost", now, peer=peer, cause=cause))

    def get_deadline(self) -> float | None:
        deadlines = (machine.get_deadline() for machine in self._machines.values())
        return min((due for due in deadlines if due is not None), default=None)

    def explain_wait(self, call: CallId) -> str | None:
        client = self._clients.get(call.client)
        name = client.waiting.get(call.id) if client else None
        return self._machines[name].explain_wait(call) if name else None

    def dump(self) -> dict[str, Any]:
        clients = {
            name: [client.newest, sorted(client.open), client.waiting, client.answers]
            for name, client in self._clients.items()
        }
        return {
            "stamp": self._stamp,
            "agents": dict(self.agents),
            "is_over": self.is_over,
            "clients": clients,
            "fenced": dict(self._fenced),
            "may_still_run": sorted(self._may_still_run),
            "machines": {name: machine.dump() for name, machine in self._machines.items()},
        }

    def load(self, state: dict[str, Any]) -> None:
        self._stamp = state["stamp"]
        self.agents, self.is_over = dict(state["agents"]), state["is_over"]
        self._fenced = dict(state["fenced"])
        self._may_still_run = set(state["may_still_run"])
        self._clients = {}
        for name, (newest, still_open, waiting, answers) in state["clients"].items():
            kept = {number: list(answer) for number, answer in answers.items()}
            self._clients[name] = _Client(newest, set(still_open), dict(waiting), kept)
        for name, machine in self._machines.items():
            machine.load(state["machines"][name])

    # -- commands -----------------------------------------------------------------------------

    def _apply_message(self, message: Message, call: CallId, now: float) -> list[Effect]:
        if call.client in self._fenced:
            return self.refusal(call)
        client = self._clients.setdefault(call.client, _Client())
        effects = self._acknowledge(client, message, call, now)
        if not client.wants(call.id) or call.id in client.waiting:
            return effects
        if call.id in client.answers:
            return effects + _repeated(call, client.answers[call.id])
        return effects + self._run(message, call, now)

    def _acknowledge(
        self, client: _Client, message: Message, call: CallId, now: float
    ) -> list[Effect]:
        """Forget what the client is through with, which it says with every new command."""
        if call.id <= client.newest:
            return []
        # Never open a number again: this command may be older than one that was sent anew with a
        # lower number, after an answer had come in between.
        numbers = [number for number in message.get("open", ()) if isinstance(number, int)]
        client.open = {number for number in numbers if client.wants(number)}
        client.newest = call.id
        client.answers = {n: answer for n, answer in client.answers.items() if client.wants(n)}
        effects: list[Effect] = []
        for number in [number for number in client.waiting if not client.wants(number)]:
            name = client.waiting.pop(number)
            cancelled = self._machines[name].cancel(CallId(call.client, number), now)
            effects += self._sift(cancelled, now)
        return effects

    def _run(self, message: Message, call: CallId, now: float) -> list[Effect]:
        try:
            if message.get("op") == "ask":
                name = text(message, "machine")
                if name not in self._machines:
                    raise MisuseError(
                        f"no machine {name!r}; there are {join_names(sorted(self._machines))}"
                    )
                effects = self._machines[name].handle(mapping(message, "message"), call, now)
            else:
                name, effects = "", self._withdraw(message, call, now)
        except Exception as error:  # noqa: BLE001 - a user's odd argument must end nothing but its request
            name, effects = "", [Fail(call, error)]
        # Until an effect answers it; `_sift` takes it out again.
        self._clients[call.client].waiting[call.id] = name
        return self._sift(effects, now)

    def _withdraw(self, message: Message, call: CallId, now: float) -> list[Effect]:
        if (op := message.get("op")) != "withdraw":
            raise MisuseError(f"the plane has no operation {op!r}; it has ask, withdraw")
        about = CallId(call.client, whole(message, "id"))
        why, answer = self.explain_wait(about), self._clients[call.client].answers.get(about.id)
        if answer is not None:
            return [Reply(call, {"why": why, "answer": answer})]
        withdrawn = self._apply_cancelled(about, now)
        return [*withdrawn, Reply(call, {"why": why, "answer": None})]

    # -- other entries ------------------------------------------------------------------------

    def _apply_tick(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for machine in self._machines.values():
            due = machine.get_deadline()
            if due is not None and due <= now:
                effects += self._sift(machine.tick(now), now)
        return effects

    def _apply_cancelled(self, call: CallId, now: float) -> list[Effect]:
        if call.client in self._fenced:
            return []
        client = self._clients.setdefault(call.client, _Client())
        if not client.wants(call.id):
            return []
        name = client.waiting.pop(call.id, "")
        # Also when the command itself has not come yet: then it will find this.
        client.answers[call.id] = ["withdrawn"]
        return self._sift(self._machines[name].cancel(call, now), now) if name else []

    def _apply_lost(self, peer: str, cause: str, now: float) -> list[Effect]:
        if peer in self._fenced:
            return []
        self._fenced[peer] = cause
        if self.agents.pop(peer, None) is not None:
            self._may_still_run.add(peer)
        if len(self._fenced) > _FENCED_KEPT + len(self._may_still_run):
            oldest = next(other for other in self._fenced if other not in self._may_still_run)
            del self._fenced[oldest]
        self._clients.pop(peer, None)
        effects: list[Effect] = []
        for machine in self._machines.values():
            effects += self._sift(machine.handle_loss(peer, cause, now), now)
        return effects

    # -- effects ------------------------------------------------------------------------------

    def _sift(self, effects: Iterable[Effect], now: float) -> list[Effect]:
        """Keep answers, hand events on to the machines they concern; return all that is to be done."""
        out: list[Effect] = []
        for effect in effects:
            match effect:
                case Reply(call, value):
                    if self._keep(call, ["value", value]):
                        out.append(effect)
                case Fail(call, error):
                    if self._keep(call, ["error", encode_error(error)]):
                        out.append(effect)
                case Emit(event):
                    out.append(effect)
                    out += self._hand_on(event, now)
                case _:
                    out.append(effect)
        return out

    def _keep(self, call: CallId, answer: list[Any]) -> bool:
        """Note an answer; False when nobody waits for it any more."""
        client = self._clients.get(call.client)
        if client is None or call.id not in client.waiting:
            return False
        del client.waiting[call.id]
        client.answers[call.id] = answer
        return True

    def _hand_on(self, event: Message, now: float) -> list[Effect]:
        self.is_over |= event.get("kind") == "ended"
        if event.get("kind") == "agent":
            self.agents[event["peer"]] = dict(event)
        if event.get("kind") == "may still run":
            self._may_still_run.add(event["peer"])
        if event.get("kind") == "lost":
            return self._apply_lost(str(event["peer"]), str(event["cause"]), now)
        effects: list[Effect] = []
        if event.get("kind") == "save" and "membership" in self._machines:
            effects += self._sift(self._machines["membership"].handle(event, None, now), now)
        if event.get("kind") == "member":
            for name in self._listeners:
                told = self._machines[name].handle({"op": "member", **event}, None, now)
                effects += self._sift(told, now)
        return effects


def _repeated(call: CallId, answer: list[Any]) -> list[Effect]:
    """The first answer, for a command that came again."""
    if answer[0] == "value":
        return [Reply(call, answer[1])]
    if answer[0] == "error":
        return [Fail(call, decode_error(answer[1]))]
    return []
