"""Handle what needs no log entry, which is queries and heartbeats, and pass the rest to the plane.

The master is pure, like the state machines. Its own state need not survive it, because clients
repeat their queries and agents keep sending heartbeats. A new master has a copy of the plane, and
only has to give every agent a new lease.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import Any, ClassVar, NamedTuple

from runtime.base.messages import encode
from runtime.control.events import AgentJoined, MemberChanged, ProcessLost
from runtime.control.messages import (
    MASTER,
    Command,
    Envelope,
    ExplainWait,
    GetHeartbeats,
    Heartbeat,
    HeartbeatAnswer,
    Heartbeats,
    MasterRequest,
    WaitReport,
    Withdraw,
)
from runtime.control.plane import ControlPlane
from runtime.control.state_machine import (
    CallId,
    Changed,
    Effect,
    Emit,
    Event,
    Fail,
    Later,
    Reply,
    StateMachine,
    decode_request,
    is_query,
)
from runtime.errors import RuntimeFault


class _WaitingQuery(NamedTuple):
    """A query that its state machine has postponed."""

    state_machine: StateMachine
    request: object
    later: Later
    asked_at: float


class Master:
    """Takes the clients' commands. An agent that is silent for `heartbeat_timeout` s is lost."""

    accepts: ClassVar[object] = MasterRequest

    def __init__(self, plane: ControlPlane, heartbeat_timeout: float = 10.0) -> None:
        self.plane = plane
        self._heartbeat_timeout = heartbeat_timeout
        self._waiting: dict[str, dict[int, _WaitingQuery]] = {}
        """The waiting queries, by client and number."""
        self._by_topic: dict[str, dict[CallId, None]] = {}
        """For each topic, the queries that wait for it, in order."""
        self._last_heartbeat: OrderedDict[str, float] = OrderedDict()
        """When each agent was last heard. The one that has been silent longest comes first."""
        self._steps: dict[str, Any] = {}
        """The progress of each actor, as the heartbeats report it."""

    def handle(self, command: Command, call: CallId, now: float) -> list[Effect]:
        """Answer a command from what the master knows, or else make it a log entry."""
        refusal = self.plane.refuse_if_fenced(call)
        if refusal:
            return refusal
        try:
            effects = self._answer_without_entry(command, call, now)
        except Exception as error:  # noqa: BLE001 - it must end only this request
            return [Fail(call, error)]
        if effects is not None:
            return effects
        assert not isinstance(command, ExplainWait)
        return self._follow_entry(self.plane.handle(command, call, now), now)

    def tick(self, now: float) -> list[Effect]:
        """Let the plane do what is due, and declare lost the agents whose leases have run out."""
        effects: list[Effect] = []
        deadline = self.plane.get_deadline()
        if deadline is not None and deadline <= now:
            effects += self._follow_entry(self.plane.tick(now), now)
        silent_agents = [
            agent
            for agent, last_contact_at in self._last_heartbeat.items()
            if last_contact_at + self._heartbeat_timeout <= now
        ]
        for agent in silent_agents:
            effects += self.handle_loss(agent, "host unreachable", now)
        return effects

    def get_deadline(self) -> float | None:
        """Return the plane's deadline or the end of the oldest lease, whichever comes first."""
        deadline = self.plane.get_deadline()
        if not self._last_heartbeat:
            return deadline
        lease_end = next(iter(self._last_heartbeat.values())) + self._heartbeat_timeout
        return lease_end if deadline is None else min(deadline, lease_end)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """Forget a command whose caller has given up."""
        if self._drop_query(call):
            return []
        return self._follow_entry(self.plane.cancel(call, now), now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Forget a process that is gone for good, and tell the plane."""
        self._forget_peer(peer)
        return self._follow_entry(self.plane.handle_loss(peer, cause, now), now)

    def explain_wait(self, call: CallId) -> str | None:
        """Describe what a command waits for. Return None if it does not wait."""
        query = self._waiting.get(call.client, {}).get(call.id)
        if query is None:
            return self.plane.explain_wait(call)
        # A state machine says `Changed` only when there may be an answer. The reason changes more
        # often, for example when some of the awaited ranks have come, so ask again.
        with suppress(RuntimeFault):
            (effect,) = query.state_machine.handle(query.request, call, query.asked_at)
            if isinstance(effect, Later):
                return effect.why
        return query.later.why

    def take_over(self, last_contact_times: dict[str, float], now: float) -> None:
        """Start as the new master. Leases begin now, or at the agent's `last_contact_times`."""
        self._waiting = {}
        self._by_topic = {}
        leases = [(agent, last_contact_times.get(agent, now)) for agent in self.plane.agents]
        self._last_heartbeat = OrderedDict(sorted(leases, key=lambda lease: lease[1]))

    # -- commands that need no log entry ----------------------------------------------------------

    def _answer_without_entry(
        self, command: Command, call: CallId, now: float
    ) -> list[Effect] | None:
        """Handle a command that changes nothing in the plane. Return None for any other."""
        if not isinstance(command, Envelope):
            target = CallId(call.client, command.id)
            report = WaitReport(self.explain_wait(target), None)
            if isinstance(command, Withdraw) and not self._drop_query(target):
                return None
            return [Reply(call, encode(report))]

        if command.state_machine == MASTER:
            answer = self._answer_own_request(decode_request(self, command.request), call, now)
            return [Reply(call, encode(answer))]

        state_machine = self.plane.state_machines.get(command.state_machine)
        if state_machine is None or not is_query(state_machine, command.request):
            return None
        request = decode_request(state_machine, command.request)
        return self._run_query(state_machine, request, call, now)

    def _answer_own_request(
        self, request: MasterRequest, call: CallId, now: float
    ) -> HeartbeatAnswer | Heartbeats:
        """Record a heartbeat, or report what the heartbeats have said."""
        match request:
            case Heartbeat():
                self._steps |= request.steps
                if call.client in self._last_heartbeat:
                    self._last_heartbeat[call.client] = now
                    self._last_heartbeat.move_to_end(call.client)
                return HeartbeatAnswer(agents=len(self._last_heartbeat))
            case GetHeartbeats():
                quiet_s = {agent: now - at for agent, at in self._last_heartbeat.items()}
                return Heartbeats(quiet_s, self._steps)

    def _run_query(
        self, state_machine: StateMachine, request: object, call: CallId, now: float
    ) -> list[Effect]:
        """Ask a state machine a query. Keep the query if it has no answer yet."""
        self._drop_query(call)
        try:
            (effect,) = state_machine.handle(request, call, now)
            if isinstance(effect, Reply):
                return [Reply(call, encode(effect.value))]
        except Exception as error:  # noqa: BLE001 - the error is the answer
            return [Fail(call, error)]
        if not isinstance(effect, Later):
            return [effect]
        query = _WaitingQuery(state_machine, request, effect, now)
        self._waiting.setdefault(call.client, {})[call.id] = query
        self._by_topic.setdefault(effect.topic, {})[call] = None
        return []

    def _drop_query(self, call: CallId) -> bool:
        """Forget a waiting query. Return False if there is no such query."""
        query = self._waiting.get(call.client, {}).pop(call.id, None)
        if query is None:
            return False
        topic = query.later.topic
        del self._by_topic[topic][call]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
        return True

    # -- after a log entry ------------------------------------------------------------------------

    def _follow_entry(self, effects: list[Effect], now: float) -> list[Effect]:
        """Note the events of a log entry, and ask again the queries whose topics it has changed."""
        changed_topics: dict[str, None] = {}
        remaining: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Changed):
                changed_topics[effect.topic] = None
                continue
            if isinstance(effect, Emit):
                self._note_event(effect.event, now)
            remaining.append(effect)

        answers: list[Effect] = []
        for topic in changed_topics:
            for call in list(self._by_topic.get(topic, ())):
                query = self._waiting[call.client][call.id]
                answers += self._run_query(query.state_machine, query.request, call, now)
        # Clients that wait for a change learn of it before the client that made it does.
        return answers + remaining

    def _note_event(self, event: Event, now: float) -> None:
        """Keep the leases and the reported progress in step with the membership."""
        match event:
            case AgentJoined():
                self._last_heartbeat[event.peer] = now
            case ProcessLost():
                self._forget_peer(event.peer)
            case MemberChanged(state="starting" | "removed"):
                self._steps.pop(event.name, None)

    def _forget_peer(self, peer: str) -> None:
        for number in list(self._waiting.get(peer, ())):
            self._drop_query(CallId(peer, number))
        self._waiting.pop(peer, None)
        self._last_heartbeat.pop(peer, None)
