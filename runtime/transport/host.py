"""Combines the two transports: unix sockets within a host, and ZeroMQ for all other peers.

The way that a link takes is chosen here, when it is made. Neither transport knows the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from runtime.transport.address import derive_unix_path, parse_all
from runtime.transport.base import (
    Buffer,
    Link,
    Receiver,
    TrafficClass,
    copy_buffers,
)
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.unix_transport import UnixTransport
from runtime.transport.zmq_transport import ZmqTransport


class HostTransport:
    """The `Transport` of workers and agents. It uses ZeroMQ where a unix socket does not reach.

    `address` is that of `ZmqTransport`. Without `local`, no unix sockets are used. `pool` is the
    shared memory for large buffers, and is closed with the transport.
    """

    def __init__(
        self,
        peer: str,
        address: str,
        *,
        local: bool = True,
        pool: SharedMemoryPool | None = None,
        settings: SocketSettings | None = None,
    ) -> None:
        unix_addresses = [own for own in parse_all(address) if derive_unix_path(own) is not None]
        self._unix: UnixTransport | None = None
        if local and unix_addresses:
            self._zmq = ZmqTransport(peer, address, settings, pool)
            self._unix = UnixTransport(peer, unix_addresses[0], pool, settings)
        else:
            # Leave out the pool, since only a unix socket can pass shared memory to a peer.
            self._zmq = ZmqTransport(peer, address, settings)

    @property
    def peer(self) -> str:
        return self._zmq.peer

    @property
    def address(self) -> str:
        return self._zmq.address

    async def start(self, receiver: Receiver) -> None:
        """Start the unix and the ZeroMQ transport. If one fails, neither is left running."""
        await self._zmq.start(receiver)
        if self._unix is not None:
            try:
                await self._unix.start(receiver)
            except BaseException:
                await self._zmq.close(0.0)
                raise

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link:
        """Return a link over the peer's unix socket if it has one here, and else over ZeroMQ."""
        if self._unix is not None:
            link = self._unix.connect(peer, self._zmq.choose_address(address), traffic_class)
            if link is not None:
                return link
        return self._zmq.connect(peer, address, traffic_class)

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        if self._unix is None:
            return copy_buffers(buffers)
        return self._unix.stage(buffers, broadcast)

    async def close(self, linger: float = 1.0) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._zmq.close(linger), name="close ZeroMQ")
            if self._unix is not None:
                group.create_task(self._unix.close(linger), name="close the unix sockets")
