"""The pure machine "locks": one holder for each name, the others in the order of their coming."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from runtime.control.messages import asked, operation, text
from runtime.control.state_machine import CallId, Effect, Message, Reply


class Locks:
    """acquire{name, claim} is answered with a number that rises with each holder; release{name, claim} ends that claim,
    whether it holds or waits. A process that is lost releases all."""

    def __init__(self) -> None:
        self._queues: dict[str, list[tuple[CallId, str]]] = {}
        self._granted = 0

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, name, claim = asked(message, call), text(message, "name"), text(message, "claim")
        if operation("locks", {"acquire": False, "release": True}, message):
            return [
                *self._remove(name, lambda other, its: (other.client, its) == (call.client, claim)),
                Reply(call, None),
            ]
        self._queues.setdefault(name, []).append((call, claim))
        return self._grant(call) if len(self._queues[name]) == 1 else []

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return [
            effect
            for name in list(self._queues)
            for effect in self._remove(name, lambda other, _: other == call)
        ]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        return [
            effect
            for name in list(self._queues)
            for effect in self._remove(name, lambda other, _: other.client == peer)
        ]

    def tick(self, now: float) -> list[Effect]:
        return []

    def get_deadline(self) -> float | None:
        return None

    def explain_wait(self, call: CallId) -> str | None:
        for name, queue in self._queues.items():
            if call in dict(queue):
                return f"lock {name!r} is held by {queue[0][0].client.rpartition('.')[0]}"
        return None

    def dump(self) -> dict[str, Any]:
        return {
            "granted": self._granted,
            "queues": {
                name: [[*call, claim] for call, claim in queue]
                for name, queue in self._queues.items()
            },
        }

    def load(self, state: dict[str, Any]) -> None:
        self._granted = state["granted"]
        self._queues = {
            name: [(CallId(*call), claim) for *call, claim in queue]
            for name, queue in state["queues"].items()
        }

    def _remove(self, name: str, is_meant: Callable[[CallId, str], bool]) -> list[Effect]:
        before = self._queues.pop(name, [])
        if left := [one for one in before if not is_meant(*one)]:
            self._queues[name] = left
        return self._grant(left[0][0]) if left and left[0] != before[0] else []

    def _grant(self, call: CallId) -> list[Effect]:
        self._granted += 1
        return [Reply(call, self._granted)]
