"""Stands in front of the control plane, and keeps what need not be an entry: questions and heartbeats. Pure.

None of its own state is needed for the job to go on. Clients repeat their questions, and agents beat again; so a
new master, which has a copy of the plane, only has to give every agent a new lease.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from runtime.control.messages import asked, mapping, whole
from runtime.control.plane import ControlPlane
from runtime.control.state_machine import CallId, Changed, Effect, Emit, Fail, Later, Message, Reply
from runtime.errors import RuntimeFault


class _Question(NamedTuple):
    command: Message
    later: Later
    asked_at: float


class Master:
    """A machine that takes the plane's commands, and why{id} -> {why}.

    It answers itself under the name "master": heartbeat{steps} -> {agents}, and heard{} -> {quiet_s by agent, steps by actor}.
    An agent that is silent for `heartbeat_timeout` seconds is lost.
    """

    def __init__(self, plane: ControlPlane, heartbeat_timeout: float = 10.0) -> None:
        self.plane, self._timeout = plane, heartbeat_timeout
        self._waiting: dict[str, dict[int, _Question]] = {}
        """By client and number."""
        self._by_topic: dict[str, dict[CallId, None]] = {}
        self._seen: OrderedDict[str, float] = OrderedDict()
        """The agent that has been silent longest comes first."""
        self._steps: dict[str, int] = {}

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call = asked(message, call)
        try:
            effects = self.plane.refusal(call) or self._without_entry(message, call, now)
        except Exception as error:  # noqa: BLE001 - it ends this request only
            return [Fail(call, error)]
        if effects is not None:
            return effects
        return self._after(self.plane.handle(message, call, now), now)

    def tick(self, now: float) -> list[Effect]:
        due = self.plane.get_deadline()
        effects = self._after(self.plane.tick(now), now) if due is not None and due <= now else []
        for agent in [agent for agent, at in self._seen.items() if at + self._timeout <= now]:
            effects += self.handle_loss(agent, "host unreachable", now)
        return effects

    def get_deadline(self) -> float | None:
        due = [at + self._timeout for at in islice(self._seen.values(), 1)]
        return min((at for at in (*due, self.plane.get_deadline()) if at is not None), default=None)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return [] if self._drop(call) else self._after(self.plane.cancel(call, now), now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        self._forget(peer)
        return self._after(self.plane.handle_loss(peer, cause, now), now)

    def explain_wait(self, call: CallId) -> str | None:
        question = self._waiting.get(call.client, {}).get(call.id)
        if question is None:
            return self.plane.explain_wait(call)
        # A machine says `Changed` only when there may be an answer. The reason changes more often,
        # as when some of the awaited ranks have come, so ask again.
        machine = self.plane.machines[question.command["machine"]]
        with suppress(RuntimeFault):
            (answer,) = machine.handle(question.command["message"], call, question.asked_at)
            if isinstance(answer, Later):
                return answer.why
        return question.later.why

    def take_over(self, seen: dict[str, float], now: float) -> None:
        """Begin anew with the plane as it is. Leases count from now, but for an agent that was last `seen` earlier."""
        self._waiting, self._by_topic = {}, {}
        leases = [(agent, seen.get(agent, now)) for agent in self.plane.agents]
        self._seen = OrderedDict(sorted(leases, key=lambda lease: lease[1]))

    def _without_entry(self, command: Message, call: CallId, now: float) -> list[Effect] | None:
        """None: the command is an entry."""
        if command.get("op") in ("why", "withdraw"):
            about = CallId(call.client, whole(command, "id"))
            reply = Reply(call, {"why": self.explain_wait(about), "answer": None})
            return [reply] if command["op"] == "why" or self._drop(about) else None
        message, name = mapping(command, "message"), command.get("machine", "")
        if name == "master":
            return [Reply(call, self._own(message, call.client, now))]
        if message.get("op") in getattr(self.plane.machines.get(name), "questions", ()):
            return self._ask(command, call, now)
        return None

    def _own(self, message: Message, client: str, now: float) -> dict[str, Any]:
        if message["op"] == "heard":
            quiet = {agent: now - at for agent, at in self._seen.items()}
            return {"quiet_s": quiet, "steps": dict(self._steps)}
        self._steps |= mapping(message, "steps", {})
        if self._seen.pop(client, None) is not None:
            self._seen[client] = now
        return {"agents": len(self._seen)}

    def _ask(self, command: Message, call: CallId, now: float) -> list[Effect]:
        self._drop(call)
        try:
            (answer,) = self.plane.machines[command["machine"]].handle(
                command["message"], call, now
            )
        except Exception as error:  # noqa: BLE001 - it is the answer
            return [Fail(call, error)]
        if not isinstance(answer, Later):
            return [answer]
        self._waiting.setdefault(call.client, {})[call.id] = _Question(command, answer, now)
        self._by_topic.setdefault(answer.topic, {})[call] = None
        return []

    def _after(self, effects: list[Effect], now: float) -> list[Effect]:
        """What an entry leads to. Those who wait hear of a change before its author does."""
        for event in (effect.event for effect in effects if isinstance(effect, Emit)):
            if event["kind"] == "agent":
                self._seen[event["peer"]] = now
            elif event["kind"] == "lost":
                self._forget(event["peer"])
            elif event["kind"] == "member" and event["state"] in ("starting", "removed"):
                self._steps.pop(event["name"], None)
        answers: list[Effect] = []
        for topic in dict.fromkeys(e.topic for e in effects if isinstance(e, Changed)):
            for call in list(self._by_topic.get(topic, ())):
                answers += self._ask(self._waiting[call.client][call.id].command, call, now)
        return answers + [effect for effect in effects if not isinstance(effect, Changed)]

    def _drop(self, call: CallId) -> bool:
        """Forget a question; False if there is none."""
        if (question := self._waiting.get(call.client, {}).pop(call.id, None)) is None:
            return False
        topic = question.later.topic
        del self._by_topic[topic][call]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
        return True

    def _forget(self, peer: str) -> None:
        for number in list(self._waiting.get(peer, ())):
            self._drop(CallId(peer, number))
        self._waiting.pop(peer, None)
        self._seen.pop(peer, None)
