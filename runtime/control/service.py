"""Connect the pure control plane to the network: take commands by RPC, and perform the effects.

One `StateMachineRunner` runs the `Master`, or in an agent the `Replica` around it. All input goes
through the runner's inbox, in order. Only heartbeats and the messages of other replicas overtake.
When thousands of workers end at once, these would otherwise wait for seconds, and healthy hosts and
voters would seem to be silent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.base.awake_clock import AwakeClock
from runtime.base.concurrency.aio import Service
from runtime.base.messages import Message, decode, encode
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.calls.handlers.handler_context import get_current_call
from runtime.control.events import AgentJoined, ProcessLost
from runtime.control.master import Master
from runtime.control.messages import (
    MASTER,
    Answered,
    Command,
    Envelope,
    Failed,
    Heartbeat,
    Outcome,
    decode_command,
    encode_error,
    is_heartbeat,
)
from runtime.control.replica import Replica
from runtime.control.replica_messages import ReplicaMessage
from runtime.control.runner import StateMachineRunner
from runtime.control.state_machine import (
    CallId,
    Effect,
    Emit,
    Event,
    Fail,
    Reply,
    Send,
)
from runtime.errors import Closed, RuntimeFault, WireError

logger = logging.getLogger(__name__)

_DISCONNECT_DELAY_S = 0.02
"""How long the connection to a lost process stays open, so that a last answer gets out."""
_SEND_TIMEOUT_S = 10.0
"""How long a message to another replica may take."""


class ControlService(Service):
    """Serves the control plane at `endpoint`, and sends the heartbeats of the hosting agent.

    `on_event` is called on the loop with every event. It must not block.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        master: Master | Replica,
        *,
        on_event: Callable[[Event], None] | None = None,
        heartbeat_interval: float = 1.0,
    ) -> None:
        super().__init__("control")
        self.steps: Callable[[], Mapping[str, Any]] = dict
        """Returns the progress of the hosting agent's workers. It is called for each heartbeat."""
        self._awake_clock = AwakeClock(heartbeat_interval, on_pause=_warn_of_pause)
        self._endpoint = endpoint
        self._master = master
        self._replica = master if isinstance(master, Replica) else None
        self._on_event = on_event
        self._heartbeat_interval = heartbeat_interval
        self._known_agents: dict[str, AgentJoined | None] = {}
        """The agents that replication has dealt with.

        They stay within reach when they are lost, because a voter votes until it is replaced.
        """
        self._plane_runner: StateMachineRunner | None = None
        self._outcome_futures: dict[CallId, list[asyncio.Future[Outcome]]] = {}
        """The futures that wait for each command. A command that was sent again has several."""

    def clock(self) -> float:
        """Return the time without this process's pauses, in which no agent may lose its lease."""
        return self._awake_clock.tick(asyncio.get_running_loop().time())

    # -- start and close --------------------------------------------------------------------------

    async def _on_start(self) -> None:
        """Start the runner and the heartbeats, and export the control plane's methods."""
        self._plane_runner = StateMachineRunner(
            self._master, self._perform_effect, clock=self.clock, name="control plane"
        )
        await self._plane_runner.start()
        self.serve(self._plane_runner.wait(), "plane")
        self.serve(self._send_own_heartbeats(), "heartbeat")
        self._endpoint.export("control.ask", self._receive_command)
        self._endpoint.export("control.cancelled", self._receive_cancellation)
        if self._replica is not None:
            self._endpoint.export("control.replica", self._receive_replica_message)

    async def _on_close(self) -> None:
        if self._plane_runner is not None:
            await self._plane_runner.close()
        for futures in list(self._outcome_futures.values()):
            for future in list(futures):
                self._refuse_command_after_close(future)

    def _refuse_command_after_close(self, future: asyncio.Future[Outcome]) -> None:
        """Fail a command, unless the job may go on under another master, which will answer it."""
        if self._has_other_voters():
            assert self._replica is not None
            if not self._replica.master.plane.is_over:
                return
        if not future.done():
            future.set_exception(Closed("the control plane has closed"))

    def _has_other_voters(self) -> bool:
        return self._replica is not None and len(self._replica.voters) > 1

    async def _send_own_heartbeats(self) -> None:
        call = CallId(self._endpoint.peer, 0)
        while True:
            heartbeat = encode(Heartbeat(dict(self.steps())))
            self._get_runner().handle(Envelope(MASTER, heartbeat), call, has_priority=True)
            await asyncio.sleep(self._heartbeat_interval)

    def _get_runner(self) -> StateMachineRunner:
        if self._plane_runner is None:
            raise Closed("the control plane has not been started")
        return self._plane_runner

    # -- clients ----------------------------------------------------------------------------------

    async def _receive_command(self, number: int, data: dict[str, Any]) -> Any:
        """Serve `control.ask`: run a client's command, and return its encoded outcome.

        If the client's connection breaks, this handler is cancelled but the command is not: the
        client may send it again. Only a cancellation or the client's death ends a command.
        """
        call = CallId(get_current_call().peer, number)
        try:
            command = decode_command(data)
        except WireError as error:
            return encode(Failed(encode_error(error)))
        return encode(await self._submit_command(command, call))

    async def _receive_cancellation(self, number: int) -> None:
        """Serve `control.cancelled`: the caller has given up on its command `number`."""
        self._get_runner().cancel(CallId(get_current_call().peer, number))

    def _submit_command(self, command: Command, call: CallId) -> asyncio.Future[Outcome]:
        """Queue a command for the runner, and return the future of its outcome."""
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        if not self.running:
            self._refuse_command_after_close(future)
            return future
        self._outcome_futures.setdefault(call, []).append(future)
        future.add_done_callback(partial(self._forget_outcome_future, call))
        # Do not wake a replicated master for a heartbeat. It wakes several times a second anyway,
        # and then handles all queued heartbeats.
        has_priority = is_heartbeat(command)
        can_wait = has_priority and self._has_other_voters()
        self._get_runner().handle(command, call, wake=not can_wait, has_priority=has_priority)
        return future

    def _forget_outcome_future(self, call: CallId, future: asyncio.Future[Outcome]) -> None:
        futures = self._outcome_futures.get(call, [])
        if future in futures:
            futures.remove(future)
        if not futures:
            self._outcome_futures.pop(call, None)

    # -- other replicas ---------------------------------------------------------------------------

    def get_agent_address(self, peer: str) -> PeerAddress:
        """Return where an agent listens, with its node's number as the rank. A lost agent's may be
        blank.
        """
        agent = self._find_agent(peer) or AgentJoined(peer)
        return PeerAddress(peer, agent.address, "@agent", agent.node, agent.host)

    def _find_agent(self, peer: str) -> AgentJoined | None:
        """Look an agent up in the plane, and remember it for the time after its loss."""
        assert self._replica is not None
        agent = self._replica.master.plane.agents.get(peer)
        if agent is not None:
            self._known_agents[peer] = agent
        return self._known_agents.get(peer)

    async def _receive_replica_message(self, sender_data: object, data: object) -> None:
        """Serve `control.replica`: take a message of another replica. It comes with the sender's
        address, which this replica may not know yet.
        """
        assert self._replica is not None
        message = decode(data, ReplicaMessage)
        sender = get_current_call().peer
        agent = decode(sender_data, AgentJoined | None)
        self._known_agents[sender] = agent or self._find_agent(sender)
        self._get_runner().post(partial(self._replica.receive, message), has_priority=True)

    def _send_to_replica(self, peer: str, message: Message) -> None:
        """Send a message without waiting. Replication copes with its loss, so ignore errors."""
        address = self.get_agent_address(peer)
        if not address.address:
            return
        arguments = (encode(self._find_agent(self._endpoint.peer)), encode(message))
        with suppress(RuntimeFault):
            sent = self._endpoint.call(
                address, "control.replica", arguments, timeout=_SEND_TIMEOUT_S
            )
            # Retrieve the error, or it would be logged as never retrieved.
            sent.add_done_callback(lambda done: done.cancelled() or done.exception())

    # -- effects ----------------------------------------------------------------------------------

    def _perform_effect(self, effect: Effect) -> None:
        """Perform one effect that the master or the replica has returned."""
        match effect:
            case Reply(call, value):
                self._resolve_outcome_futures(call, Answered(value))
            case Fail(call, error):
                # Log any error that is not a `RuntimeFault`, since it means a bug in a state
                # machine.
                if not isinstance(error, RuntimeFault):
                    logger.error("the control plane failed at a request", exc_info=error)
                self._resolve_outcome_futures(call, Failed(encode_error(error)))
            case Emit(event):
                self._publish_event(event)
            case Send(peer, message):
                self._send_to_replica(peer, message)

    def _resolve_outcome_futures(self, call: CallId, outcome: Outcome) -> None:
        for future in self._outcome_futures.pop(call, []):
            if not future.done():
                future.set_result(outcome)

    def _publish_event(self, event: Event) -> None:
        """Pass an event to the hosting process, and disconnect from a process that is lost."""
        if isinstance(event, ProcessLost):
            stays_connected = event.peer == self._endpoint.peer or event.peer in self._known_agents
            if not stays_connected:
                # Disconnect only after a moment, since the answer to the process's own `LeaveJob`
                # may not have been sent yet.
                loop = asyncio.get_running_loop()
                loop.call_later(
                    _DISCONNECT_DELAY_S, self._endpoint.mark_dead, event.peer, event.cause
                )
        if self._on_event is not None:
            self._on_event(event)


def _warn_of_pause(seconds: float) -> None:
    logger.warning("the control plane did not run for %.1f s; leases are extended", seconds)
