"""A process's whole access to others: unix sockets between processes of one host, ZeroMQ for all the rest.

Which way a link takes is decided here, when it is made. The two ways do not know each other.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from runtime.transport.address import derive_unix_path, parse_all
from runtime.transport.base import (
    Buffer,
    Link,
    Receiver,
    TrafficClass,
    TransportStatistics,
    copy_buffers,
)
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.unix_transport import UnixTransport
from runtime.transport.zmq_transport import ZmqTransport


class HostTransport:
    """Implements `base.Transport`. Peers that have no unix socket here are reached by ZeroMQ."""

    def __init__(
        self,
        peer: str,
        address: str,
        *,
        local: bool = True,
        pool: SharedMemoryPool | None = None,
        settings: SocketSettings | None = None,
    ) -> None:
        """`address`: as `ZmqTransport`'s. `local`: use unix sockets where there are some. `pool`: shared memory for large
        buffers; it is closed with the transport."""
        lanes = [own for own in parse_all(address) if local and derive_unix_path(own) is not None]
        self._sockets = ZmqTransport(peer, address, settings, pool if lanes else None)
        self._local = UnixTransport(peer, lanes[0], pool, settings) if lanes else None

    @property
    def peer(self) -> str:
        return self._sockets.peer

    @property
    def address(self) -> str:
        return self._sockets.address

    async def start(self, receiver: Receiver) -> None:
        await self._sockets.start(receiver)
        if self._local is not None:
            try:
                await self._local.start(receiver)
            except BaseException:
                await self._sockets.close(0.0)
                raise

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link:
        link: Link | None = None
        if self._local is not None:
            link = self._local.connect(peer, self._sockets.way_to(address), traffic_class)
        return link or self._sockets.connect(peer, address, traffic_class)

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        return (
            copy_buffers(buffers) if self._local is None else self._local.stage(buffers, broadcast)
        )

    async def close(self, linger: float = 1.0) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._sockets.close(linger), name="close ZeroMQ")
            if self._local is not None:
                group.create_task(self._local.close(linger), name="close the unix sockets")

    def statistics(self) -> TransportStatistics:
        """Of both ways together."""
        total = self._sockets.statistics()
        if self._local is None:
            return total
        local = self._local.statistics()
        rejected = Counter(total.rejected) + Counter(local.rejected)
        sums = [mine + other for mine, other in zip(total[2:], local[2:], strict=True)]
        return TransportStatistics(total.links + local.links, dict(rejected), *sums)
