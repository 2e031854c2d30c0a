"""Remember to which actors weights were broadcast, so that a restarted one knows what it lacks.

`calls/serving/lost_weights.py` refuses its calls. Keys in `kv` would need requests for each actor,
and would outlive a removed role.
"""

from __future__ import annotations

from typing import Any

from runtime.control.events import MemberChanged
from runtime.control.state_machine import CallId, ControlRequest, Effect, Reply, StateMachine


class _BroadcastRequest[AnswerT](ControlRequest[AnswerT]):
    """A request about the broadcasts of the job."""

    state_machine = "broadcasts"


class RecordBroadcast(_BroadcastRequest[None], tag="record"):
    """Reports that a broadcast calls `method` of the `actors`."""

    actors: list[str]
    method: str


class ListLoadMethods(_BroadcastRequest[list[str]], tag="list"):
    """Asks which methods of `actor` have been called by broadcasts."""

    read_only = True

    actor: str


class Broadcasts(StateMachine):
    """The state machine that keeps, for each actor, the methods that broadcasts have called."""

    accepts = RecordBroadcast | ListLoadMethods
    listens_to = (MemberChanged,)

    def __init__(self) -> None:
        self._methods_by_actor: dict[str, set[str]] = {}

    def handle(
        self, request: RecordBroadcast | ListLoadMethods, call: CallId, now: float
    ) -> list[Effect]:
        """Record a broadcast, or list those of an actor."""
        if isinstance(request, ListLoadMethods):
            return [Reply(call, sorted(self._methods_by_actor.get(request.actor, ())))]
        for actor in request.actors:
            self._methods_by_actor.setdefault(actor, set()).add(request.method)
        return [Reply(call, None)]

    def handle_event(self, event: MemberChanged, now: float) -> list[Effect]:
        """Forget an actor that is removed, since a later worker group may take its name."""
        if event.state == "removed":
            self._methods_by_actor.pop(event.name, None)
        return []

    def dump(self) -> dict[str, Any]:
        """Return the methods of all actors as plain data."""
        return {actor: sorted(methods) for actor, methods in self._methods_by_actor.items()}

    def load(self, state: dict[str, Any]) -> None:
        """Replace the methods of all actors by those that `dump` has returned."""
        self._methods_by_actor = {actor: set(methods) for actor, methods in state.items()}
