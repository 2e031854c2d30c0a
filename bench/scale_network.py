"""Connect a real agent to made-up peers, by a transport that has no sockets.

The agent encodes and decodes all records as usual. It reads them in the order in which they were
sent, so a heartbeat waits behind everything that came before it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from bench.scale_loop import CpuTimeLoop
from runtime.transport.base import (
    CONNECTION_LOST,
    Buffer,
    Receiver,
    Record,
    TrafficClass,
    copy_buffers,
)
from runtime.transport.settings import SocketSettings
from runtime.wire import codec, messages

_TURN_S = SocketSettings().turn_s

Serve = Callable[[str, str, list[Any]], Awaitable[Any]]
"""Answers a call of the agent, given the callee's peer name, the method and the arguments."""


class MadeUpLink:
    """One connection between the agent and a made-up peer. It implements `Link`."""

    delivers_after_death = False

    def __init__(
        self, network: MadeUpNetwork, peer: str, traffic_class: TrafficClass, *, outbound: bool
    ) -> None:
        self.peer = peer
        self.traffic_class = traffic_class
        self.outbound = outbound
        self.is_open = True
        self._network = network

    def send(self, record: Record, ordered: bool = True) -> None:
        self._network.send_to_peer(self, record)

    def send_now(self, record: Record) -> bool:
        return False

    def count_queued_bytes(self) -> int:
        return 0

    def close(self) -> None:
        self.is_open = False


class MadeUpNetwork:
    """The agent's `Transport`, through which made-up peers call the agent and are called by it.

    `receive_result` gets the caller, the number and the result of each call to the agent.
    """

    address = "tcp://10.0.0.1:40000"

    def __init__(
        self,
        loop: CpuTimeLoop,
        peer: str,
        serve: Serve,
        receive_result: Callable[[str, int, Any], None],
    ) -> None:
        self.peer = peer
        self.is_cut = False
        """If true, the made-up peers get nothing any more."""
        self._loop = loop
        self._serve = serve
        self._receive_result = receive_result
        self._receiver: Receiver
        self._dialled_links: dict[tuple[str, TrafficClass], MadeUpLink] = {}
        self._accepted_links: dict[str, MadeUpLink] = {}
        self._outbox: list[tuple[MadeUpLink, Record]] = []
        self._inboxes: dict[bool, deque[tuple[MadeUpLink, Record | None]]] = {
            outbound: deque() for outbound in (False, True)
        }
        """The unread records of the accepted links, and of the dialled ones. None ends a link."""
        self._answering: set[asyncio.Task[None]] = set()

    # -- the agent's side -------------------------------------------------------------------------

    async def start(self, receiver: Receiver) -> None:
        self._receiver = receiver

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> MadeUpLink:
        link = self._dialled_links.get((peer, traffic_class))
        if link is None or not link.is_open:
            link = MadeUpLink(self, peer, traffic_class, outbound=True)
            self._dialled_links[peer, traffic_class] = link
        return link

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        return copy_buffers(buffers)

    async def close(self, linger: float = 1.0) -> None:
        pass

    def send_to_peer(self, link: MadeUpLink, record: Record) -> None:
        if not self._outbox:
            self._loop.call_soon(self._empty_outbox, context=self._loop.peer_context)
        self._outbox.append((link, record))

    def _read_for_one_turn(self, inbox: deque[tuple[MadeUpLink, Record | None]]) -> None:
        """Hand records to the agent for as long as a real socket is read in one pass."""
        ends_at = self._loop.time() + _TURN_S
        while inbox and self._loop.time() < ends_at:
            link, record = inbox.popleft()
            if record is None:
                self._receiver.on_link_lost(link, CONNECTION_LOST)
            else:
                self._receiver.on_record(link, record)
        if inbox:
            self._loop.call_soon(self._read_for_one_turn, inbox)

    # -- the side of the made-up peers ------------------------------------------------------------

    def call_agent(self, caller: str, number: int, method: str, *args: Any) -> None:
        link = self._accepted_links.get(caller)
        if link is None:
            link = MadeUpLink(self, caller, TrafficClass.CONTROL, outbound=False)
            self._accepted_links[caller] = link
        payload = codec.encode_arguments(args)
        self._send_to_agent(
            link, messages.encode_call(number, method, None, messages.UNARY, payload)
        )

    def disconnect(self, caller: str) -> None:
        """End the link of a caller, whose open calls then get no result."""
        link = self._accepted_links.pop(caller, None)
        if link is not None:
            link.is_open = False
            self._send_to_agent(link, None)

    def _send_to_agent(self, link: MadeUpLink, record: Record | None) -> None:
        inbox = self._inboxes[link.outbound]
        if not inbox:
            self._loop.call_soon(self._read_for_one_turn, inbox, context=self._loop.agent_context)
        inbox.append((link, record))

    def _empty_outbox(self) -> None:
        outbox = self._outbox
        self._outbox = []
        for link, record in outbox:
            if link.is_open and not self.is_cut:
                self._receive_from_agent(link, messages.decode(record))

    def _receive_from_agent(self, link: MadeUpLink, record: messages.DecodedRecord) -> None:
        match record:
            case messages.ResultRecord():
                self._receive_result(
                    link.peer, record.id, codec.decode(record.body, record.buffers)
                )
            case messages.ErrorRecord():
                raise codec.decode_error(record.body, record.buffers)
            case messages.CallRecord():
                task = self._loop.create_task(self._answer_call(link, record))
                self._answering.add(task)
                task.add_done_callback(self._end_answering)
            case messages.CancelRecord():
                self._send_to_agent(link, messages.encode(messages.TakenRecord(record.id)))

    def _end_answering(self, task: asyncio.Task[None]) -> None:
        self._answering.remove(task)
        if not task.cancelled():
            task.result()  # Pass an error of a made-up peer on to the loop's handler.

    async def _answer_call(self, link: MadeUpLink, call: messages.CallRecord) -> None:
        args, _ = codec.decode_arguments(call.body, call.buffers)
        result = await self._serve(link.peer, call.method, args)
        self._send_to_agent(link, messages.encode_result(call.id, *codec.encode(result)))
