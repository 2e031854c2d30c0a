"""The control plane at work in the process that hosts it: commands in, answers and events out.

One `StateMachineRunner` runs the `Master`, or in an agent the `Replica` around it. What comes in by RPC, from the hosting agent itself
and from the clock all goes through the driver's inbox, in order.

Its clock leaves out the time during which this process did not run (a stopped process, a suspended machine): nobody
loses a lease because the control plane slept.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from runtime.base.aio import Service
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.calls.handler_context import get_current_call
from runtime.control.master import Master
from runtime.control.messages import encode_error
from runtime.control.replica import Replica, is_heartbeat
from runtime.control.runner import StateMachineRunner
from runtime.control.state_machine import CallId, Effect, Emit, Fail, Message, Reply, Send
from runtime.errors import Closed, RuntimeFault

logger = logging.getLogger(__name__)

_ANSWER_FIRST_S = 0.02
_SEND_S = 10.0
_STALL_INTERVALS = 3
"""A gap of more than this many heartbeats means that this process did not run."""


class LogClock:
    """Seconds that pass only while this process runs. It must be read at least every `interval`."""

    def __init__(self, read: Callable[[], float], interval: float) -> None:
        self._read, self._interval = read, interval
        self._last: float | None = None
        self._lag = 0.0

    def __call__(self) -> float:
        raw = self._read()
        gap = 0.0 if self._last is None else raw - self._last
        if gap > _STALL_INTERVALS * self._interval:
            self._lag += gap - self._interval
            logger.warning("the control plane did not run for %.1f s; leases are extended", gap)
        self._last = raw
        return raw - self._lag


class ControlService(Service):
    """Serves the plane at `endpoint`.

    `on_emit` gets every event, on the loop; it must not block. The service beats for its own agent, every
    `heartbeat_interval` seconds.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        master: Master | Replica,
        *,
        on_emit: Callable[[Message], None] | None = None,
        heartbeat_interval: float = 1.0,
    ) -> None:
        super().__init__("control")
        self._endpoint, self._master, self._me = endpoint, master, endpoint.peer
        self._on_emit, self._heartbeat_interval = on_emit, heartbeat_interval
        self.steps: Callable[[], Message] = dict
        """How far the workers of the hosting agent are: asked at each heartbeat."""
        self._senders: dict[str, Message] = {}
        """The agents that replication has had to do with. They stay within reach when lost: a voter votes until it is replaced."""
        self._driver: StateMachineRunner | None = None
        self._waiting: dict[CallId, list[asyncio.Future[Any]]] = {}

    # -- life ---------------------------------------------------------------------------------

    async def _on_start(self) -> None:
        clock = LogClock(asyncio.get_running_loop().time, self._heartbeat_interval)
        self._driver = StateMachineRunner(
            self._master, self._perform, clock=clock, name="control plane"
        )
        await self._driver.start()
        self.serve(self._driver.wait(), "plane")
        self.serve(self._beat(), "heartbeat")
        self._endpoint.export("control.ask", self._asked)
        self._endpoint.export("control.cancelled", self._cancelled)
        if isinstance(self._master, Replica):
            self._endpoint.export("control.replica", self._from_replica)

    async def _on_close(self) -> None:
        if self._driver is not None:
            await self._driver.close()
        for future in [future for futures in self._waiting.values() for future in futures]:
            self._refuse(future)

    def _refuse(self, future: asyncio.Future[Any]) -> None:
        """After the close. If the job may go on under another master, the caller is left to ask that one."""
        replica = self._master if isinstance(self._master, Replica) else None
        goes_on = replica and len(replica.voters) > 1 and not replica.master.plane.is_over
        if not (goes_on or future.done()):
            future.set_exception(Closed("the control plane has closed"))

    async def _beat(self) -> None:
        while True:
            beat = {"op": "heartbeat", "steps": self.steps()}
            self._running_driver().handle(
                {"op": "ask", "machine": "master", "message": beat}, CallId(self._me, 0)
            )
            await asyncio.sleep(self._heartbeat_interval)

    def _running_driver(self) -> StateMachineRunner:
        if self._driver is None:
            raise Closed("the control plane has not been started")
        return self._driver

    # -- questions ----------------------------------------------------------------------------

    def _enter(self, call: CallId, command: Message) -> asyncio.Future[Any]:
        """Hand a command to the plane; its answer will settle the future."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if not self.running:
            self._refuse(future)
            return future
        self._waiting.setdefault(call, []).append(future)
        future.add_done_callback(lambda done: self._forget(call, done))
        # A replicated master wakes several times a second anyway, and takes all heartbeats together then.
        replicated = isinstance(self._master, Replica) and len(self._master.voters) > 1
        can_wait = replicated and is_heartbeat(command)
        self._running_driver().handle(command, call, wake=not can_wait)
        return future

    def _forget(self, call: CallId, future: asyncio.Future[Any]) -> None:
        futures = self._waiting.get(call, [])
        if future in futures:
            futures.remove(future)
        if not futures:
            self._waiting.pop(call, None)

    async def _asked(self, number: int, command: dict[str, Any]) -> Any:
        # When the caller's link breaks this handler is cancelled, but not the question: the caller
        # may ask again by the same number. What ends a question is `cancelled`, or the caller's death.
        peer = get_current_call().peer
        return await self._enter(CallId(peer, number), command)

    async def _cancelled(self, number: int) -> None:
        self._running_driver().cancel(CallId(get_current_call().peer, number))

    # -- other replicas -----------------------------------------------------------------------

    def get_agent_address(self, peer: str) -> PeerAddress:
        """Where an agent is; its rank is the number of its node. One that is lost may have no address."""
        about = self._about(peer)
        return PeerAddress(
            peer, about.get("address", ""), "@agent", about.get("node", -1), about.get("host", "")
        )

    def _about(self, peer: str) -> Message:
        assert isinstance(self._master, Replica)
        if about := self._master.master.plane.agents.get(peer):
            self._senders[peer] = about
        return self._senders.get(peer, {})

    async def _from_replica(self, about: Message, message: dict[str, Any]) -> None:
        sender = get_current_call().peer
        self._senders[sender] = about or self._about(sender)
        self._running_driver().handle(message | {"sender": sender})

    def _send(self, peer: str, message: Message) -> None:
        with suppress(RuntimeFault):
            if (there := self.get_agent_address(peer)).address:
                sent = self._endpoint.call(
                    there, "control.replica", (self._about(self._me), message), timeout=_SEND_S
                )
                sent.add_done_callback(lambda done: done.cancelled() or done.exception())

    # -- effects ------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Reply(call, value):
                self._settle(call, ["value", value])
            case Fail(call, error):
                if not isinstance(error, RuntimeFault):  # one that nobody has thought of
                    logger.error("the control plane failed at a request", exc_info=error)
                self._settle(call, ["error", encode_error(error)])
            case Emit(event):
                self._note(event)
            case Send(peer, message):
                self._send(peer, message)

    def _settle(self, call: CallId, answer: list[Any]) -> None:
        for future in self._waiting.pop(call, []):
            if not future.done():
                future.set_result(answer)

    def _note(self, event: Message) -> None:
        if event.get("kind") == "lost" and event["peer"] not in (self._me, *self._senders):
            # Not in this turn: the answer to its own `leave` is still on its way out.
            loop = asyncio.get_running_loop()
            loop.call_later(
                _ANSWER_FIRST_S, self._endpoint.mark_dead, event["peer"], event["cause"]
            )
        if self._on_emit is not None:
            self._on_emit(event)
