"""Make a whole `Transport` of the unix sockets, for a process that need not load ZeroMQ."""

from __future__ import annotations

from runtime.transport.address import parse
from runtime.transport.base import Link, Receiver, TrafficClass
from runtime.transport.failures import FailedLink
from runtime.transport.unix_transport import UnixTransport


class UnixOnlyTransport:
    """The `Transport` of the agent of a job on one host. `address` is an ipc address."""

    def __init__(self, peer: str, address: str) -> None:
        self.peer = peer
        self.address = address
        self._unix = UnixTransport(peer, parse(address))
        self.stage = self._unix.stage
        self.close = self._unix.close

    async def start(self, receiver: Receiver) -> None:
        self._receiver = receiver
        await self._unix.start(receiver)

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link:
        link = self._unix.connect(peer, parse(address), traffic_class)
        if link is not None:
            return link
        error = ConnectionError(f"{address} takes no connection")
        return FailedLink(self.peer, peer, traffic_class, error, self._receiver.on_link_lost)
