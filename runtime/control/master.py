"""Handle what needs no log entry, which is queries and heartbeats, and pass the rest to the plane.

The master is pure, like the state machines. Its own state need not survive it, because clients
repeat their queries and agents keep sending heartbeats. A new master has a copy of the plane, and
only has to give every agent a new lease.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

from runtime.base.messages import encode
from runtime.base.wait_records import OpenWait
from runtime.calls.discovery.directory import get_actor_name
from runtime.control.events import AgentJoined, MemberChanged, ProcessLost
from runtime.control.failures import HOST_UNREACHABLE
from runtime.control.messages import (
    MASTER,
    Command,
    Envelope,
    ExplainWait,
    GetHeartbeats,
    Heartbeat,
    HeartbeatAnswer,
    Heartbeats,
    ListVersions,
    ListWaits,
    MasterRequest,
    SharedWait,
    WaitReport,
    Withdraw,
)
from runtime.control.plane import ControlPlane
from runtime.control.state_machine import (
    CallId,
    Changed,
    ControlRequest,
    Effect,
    Emit,
    Event,
    Fail,
    Later,
    Reply,
    StateMachine,
    WaitReason,
    decode_request,
    is_query,
)
from runtime.control.summaries import WeightsStatus
from runtime.errors import RuntimeFault

_MAX_SHARED_ANSWERS = 64


class _WaitingQuery(NamedTuple):
    """A query that its state machine has postponed."""

    state_machine: StateMachine
    request: ControlRequest[Any]
    later: Later
    asked_at: float


class Master:
    """The front of the control plane, which answers the clients' commands and watches the agents.

    An agent that is silent for `heartbeat_timeout` seconds is declared lost.
    """

    accepts: ClassVar[object] = MasterRequest

    def __init__(self, plane: ControlPlane, heartbeat_timeout: float = 10.0) -> None:
        self.plane = plane
        self._heartbeat_timeout = heartbeat_timeout
        self._waiting_queries: dict[str, dict[int, _WaitingQuery]] = {}
        """The waiting queries, by client and number."""
        self._queries_by_topic: dict[str, dict[CallId, None]] = {}
        """For each topic, the queries that wait for it, in order."""
        self._last_heartbeat_times: OrderedDict[str, float] = OrderedDict()
        """When each agent was last heard. The one that has been silent longest comes first."""
        self._progress_by_actor: dict[str, Any] = {}
        """The progress of each actor, as the heartbeats report it."""
        self._shared_answers: dict[Hashable, Any] = {}
        """The last answers that equal queries may get too, by their sharing keys. Oldest first."""

    def handle(self, command: Command, call: CallId, now: float) -> list[Effect]:
        """Answer a command from what the master knows, or else make it a log entry."""
        refusal = self.plane.refuse_if_fenced(call)
        if refusal:
            return refusal
        try:
            effects = self._answer_without_log_entry(command, call, now)
        except Exception as error:  # noqa: BLE001 - it must end only this request
            return [Fail(call, error)]
        if effects is not None:
            return effects
        assert not isinstance(command, ExplainWait)
        return self._react_to_entry_effects(self.plane.handle(command, call, now), now)

    def tick(self, now: float) -> list[Effect]:
        """Act on the control plane's deadlines, and declare lost the agents that were silent too
        long.
        """
        effects: list[Effect] = []
        deadline = self.plane.get_deadline()
        if deadline is not None and deadline <= now:
            effects += self._react_to_entry_effects(self.plane.tick(now), now)
        silent_agents = [
            agent
            for agent, last_contact_at in self._last_heartbeat_times.items()
            if last_contact_at + self._heartbeat_timeout <= now
        ]
        for agent in silent_agents:
            effects += self.handle_loss(agent, HOST_UNREACHABLE, now)
        return effects

    def get_deadline(self) -> float | None:
        """Return when `tick` is due next: at a deadline of the control plane, or when an agent's
        lease ends.
        """
        deadline = self.plane.get_deadline()
        if not self._last_heartbeat_times:
            return deadline
        lease_end = next(iter(self._last_heartbeat_times.values())) + self._heartbeat_timeout
        return lease_end if deadline is None else min(deadline, lease_end)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """Forget a command whose caller has given up."""
        if self._drop_waiting_query(call):
            return []
        return self._react_to_entry_effects(self.plane.cancel(call, now), now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Forget a process that is gone for good, and tell the plane."""
        self._forget_peer(peer)
        return self._react_to_entry_effects(self.plane.handle_loss(peer, cause, now), now)

    def explain_wait(self, call: CallId) -> WaitReason | None:
        """Describe what a command waits for. Return None if it does not wait."""
        query = self._waiting_queries.get(call.client, {}).get(call.id)
        if query is None:
            return self.plane.explain_wait(call)
        # Run the query again to get its current reason. A waiting query is otherwise rerun only
        # when it may have an answer (`Changed`), but its reason changes more often, for example
        # when some of the awaited ranks have arrived.
        with suppress(RuntimeFault):
            (effect,) = query.state_machine.handle(query.request, call, query.asked_at)
            if isinstance(effect, Later):
                return effect.reason
        return query.later.reason

    def list_waits(self) -> list[SharedWait]:
        """Return what the user's code waits for here. Equal waits are listed once."""
        shared_waits: dict[object, SharedWait] = {}
        for waiter, wait in self._iter_waits():
            # Compare the tuples of awaited workers by identity. Comparing their contents would take
            # time quadratic in the number of ranks.
            key = (wait.kind, wait.what, id(wait.on))
            if key not in shared_waits:
                shared_waits[key] = SharedWait(wait, [])
            shared_waits[key].waiters.append(waiter)
        return list(shared_waits.values())

    def _iter_waits(self) -> Iterator[tuple[str, OpenWait]]:
        """Yield each wait of the user's code, with the name of the worker that waits."""
        for call in self.plane.list_waiting_calls():
            reason = self.plane.explain_wait(call)
            if reason is not None and reason.awaited is not None:
                yield reason.waiter or get_actor_name(call.client), reason.awaited

        for topic, calls in self._queries_by_topic.items():
            awaited_workers = None
            for call in calls:
                query = self._waiting_queries[call.client][call.id]
                # Skip a query that describes no wait of the user's code, without running it again.
                # Most queries are the runtime's own long polls.
                reason = None if query.later.awaited is None else self.explain_wait(call)
                if reason is None or reason.awaited is None:
                    continue
                if awaited_workers is None:
                    awaited_workers = query.state_machine.list_awaited_workers(topic)
                wait = replace(reason.awaited, on=reason.awaited.on or awaited_workers)
                yield reason.waiter or get_actor_name(call.client), wait

    def take_over(self, last_contact_times: dict[str, float], now: float) -> None:
        """Start as the new master. Count each agent's silence from its time in
        `last_contact_times`, or else from now.
        """
        self._waiting_queries = {}
        self._queries_by_topic = {}
        self._shared_answers = {}
        leases = [(agent, last_contact_times.get(agent, now)) for agent in self.plane.agents]
        self._last_heartbeat_times = OrderedDict(sorted(leases, key=lambda lease: lease[1]))

    # -- commands that need no log entry ----------------------------------------------------------

    def _answer_without_log_entry(
        self, command: Command, call: CallId, now: float
    ) -> list[Effect] | None:
        """Handle a command that changes no replicated state. Return None for one that needs a log
        entry.
        """
        if not isinstance(command, Envelope):
            target = CallId(call.client, command.id)
            reason = self.explain_wait(target)
            report = WaitReport(None if reason is None else reason.why, None)
            if isinstance(command, Withdraw) and not self._drop_waiting_query(target):
                return None
            return [Reply(call, encode(report))]

        if command.state_machine == MASTER:
            answer = self._answer_own_request(decode_request(self, command.request), call, now)
            return [Reply(call, encode(answer))]

        self.plane.start_feature_if_needed(command.state_machine, now)
        state_machine = self.plane.state_machines.get(command.state_machine)
        if state_machine is None or not is_query(state_machine, command.request):
            return None
        request = decode_request(state_machine, command.request)
        return self._run_query(state_machine, request, call, now)

    def _answer_own_request(
        self, request: MasterRequest, call: CallId, now: float
    ) -> HeartbeatAnswer | Heartbeats | list[SharedWait] | list[WeightsStatus]:
        """Record a heartbeat, or report the heartbeats, the waits or the versions of weights."""
        match request:
            case Heartbeat():
                self._progress_by_actor |= request.steps
                if call.client in self._last_heartbeat_times:
                    self._last_heartbeat_times[call.client] = now
                    self._last_heartbeat_times.move_to_end(call.client)
                return HeartbeatAnswer(agents=len(self._last_heartbeat_times))
            case GetHeartbeats():
                quiet_s = {agent: now - at for agent, at in self._last_heartbeat_times.items()}
                return Heartbeats(quiet_s, self._progress_by_actor)
            case ListWaits():
                return self.list_waits()
            case ListVersions():
                # Typed as `Any`, since the control plane's layer may not import the class
                # `WeightUpdates`.
                weights: Any = self.plane.state_machines.get("weights")
                return [] if weights is None else weights.list_versions()

    def _run_query(
        self, state_machine: StateMachine, request: ControlRequest[Any], call: CallId, now: float
    ) -> list[Effect]:
        """Ask a state machine a query. Keep the query if it has no answer yet."""
        self._drop_waiting_query(call)
        sharing_key = request.get_sharing_key()
        if sharing_key in self._shared_answers:
            return [Reply(call, self._shared_answers[sharing_key])]
        try:
            (effect,) = state_machine.handle(request, call, now)
            if isinstance(effect, Reply):
                answer = encode(effect.value)
                if sharing_key is not None:
                    self._keep_shared_answer(sharing_key, answer)
                return [Reply(call, answer)]
        except Exception as error:  # noqa: BLE001 - the error is the answer
            return [Fail(call, error)]
        if not isinstance(effect, Later):
            return [effect]
        if effect.awaited is not None and effect.awaited.on:
            # Do not store the names of the awaited workers, since each of thousands of queries may
            # name thousands. `list_waits` runs the query again anyway.
            effect = effect._replace(awaited=replace(effect.awaited, on=()))
        query = _WaitingQuery(state_machine, request, effect, now)
        self._waiting_queries.setdefault(call.client, {})[call.id] = query
        self._queries_by_topic.setdefault(effect.topic, {})[call] = None
        return []

    def _keep_shared_answer(self, key: Hashable, answer: object) -> None:
        self._shared_answers[key] = answer
        if len(self._shared_answers) > _MAX_SHARED_ANSWERS:
            oldest = next(iter(self._shared_answers))
            del self._shared_answers[oldest]

    def _drop_waiting_query(self, call: CallId) -> bool:
        """Forget a waiting query. Return False if there is no such query."""
        query = self._waiting_queries.get(call.client, {}).pop(call.id, None)
        if query is None:
            return False
        topic = query.later.topic
        del self._queries_by_topic[topic][call]
        if not self._queries_by_topic[topic]:
            del self._queries_by_topic[topic]
        return True

    # -- after a log entry ------------------------------------------------------------------------

    def _react_to_entry_effects(self, effects: list[Effect], now: float) -> list[Effect]:
        """Track the events that a log entry has emitted, and retry the waiting queries that it may
        answer.
        """
        changed_topics: dict[str, None] = {}
        remaining: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Changed):
                changed_topics[effect.topic] = None
                continue
            if isinstance(effect, Emit):
                self._track_membership_event(effect.event, now)
            remaining.append(effect)

        answers: list[Effect] = []
        for topic in changed_topics:
            for call in list(self._queries_by_topic.get(topic, ())):
                query = self._waiting_queries[call.client][call.id]
                answers += self._run_query(query.state_machine, query.request, call, now)
        # Put the answers to waiting queries first, so that their clients learn of a change before
        # the client that made it gets its reply.
        return answers + remaining

    def _track_membership_event(self, event: Event, now: float) -> None:
        """Update the agents' leases and the actors' reported progress after a membership event."""
        match event:
            case AgentJoined():
                self._last_heartbeat_times[event.peer] = now
            case ProcessLost():
                self._forget_peer(event.peer)
            case MemberChanged(state="starting" | "removed"):
                self._progress_by_actor.pop(event.name, None)

    def _forget_peer(self, peer: str) -> None:
        for number in list(self._waiting_queries.get(peer, ())):
            self._drop_waiting_query(CallId(peer, number))
        self._waiting_queries.pop(peer, None)
        self._last_heartbeat_times.pop(peer, None)
