"""What a transport is: peers with addresses, links between them, records that travel on links.

A *record* is one message of the protocol: a header (encoded by `wire.messages`) and raw buffers
beside it. A *link* is one connection, made by one side (`outbound` there) and met by the other; it
keeps the order of its records. Many that are sent within one pass of the event loop travel together.
Two peers have one link per direction and *traffic_class*, so that what is small and urgent never waits behind data.
What records mean is decided by `calls/`; this package moves them, and says when a link is lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

from runtime.wire.frames import Buffer as Buffer
from runtime.wire.frames import Record as Record


class TrafficClass(IntEnum):
    """What a link is for."""

    CONTROL = 0
    RPC = 1


class Link(Protocol):
    """One connection between two peers. Used on the event loop's thread only."""

    @property
    def peer(self) -> str:
        """Id of the process at the other end (contains its incarnation)."""
        ...

    @property
    def traffic_class(self) -> TrafficClass:
        """What it was made for; both ends know."""
        ...

    @property
    def outbound(self) -> bool:
        """True on the side that made the connection."""
        ...

    @property
    def delivers_after_death(self) -> bool:
        """Does what has left arrive even if this process dies? Then the kernel has it, and no thread of ours."""
        ...

    def send(self, record: Record, ordered: bool = True) -> None:
        """Queue a record; it leaves by the end of this loop pass. Dropped when the link is lost
        (the receiver has been told by `on_link_lost` then). Never blocks, never raises for the network.

        Records arrive in the order they were sent, but for those that are not `ordered`: while large
        buffers of one record are on their way, unordered ones may overtake it, and be overtaken."""
        ...

    def send_now(self, record: Record) -> bool:
        """From any thread: send a small record at once, before all others. False: that is not possible now."""
        ...

    def count_queued_bytes(self) -> int:
        """Bytes that were sent here and have not left yet."""
        ...

    def close(self) -> None:
        """Flush what is queued (bounded by the transport's linger) and end the link."""
        ...


class Receiver(Protocol):
    """What a transport calls, on the event loop's thread. None of these may raise or block."""

    def on_record(self, link: Link, record: Record) -> None:
        """One record came in. Inbound links are first seen here. Buffers belong to the receiver."""
        ...

    def is_relayed(self, header: bytes) -> bool:
        """Tell whether the record with that header is only handed on to processes of this host.

        Its large buffers are then received into shared memory."""
        ...

    def on_link_lost(self, link: Link, reason: str) -> None:
        """The link has ended: the other side is gone, refused us, or broke the protocol.
        Called once for a link; not called for those that `close` ended."""
        ...


class TransportStatistics(NamedTuple):
    """Counts since the start. `rejected`: connections ended for what they sent, by reason."""

    links: int
    rejected: dict[str, int]
    records_in: int = 0
    records_out: int = 0
    messages_in: int = 0
    messages_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0


def copy_buffers(buffers: Sequence[Buffer]) -> Sequence[Buffer]:
    """`Transport.stage` where no memory is shared."""
    return [bytes(buffer) for buffer in buffers]


class Transport(Protocol):
    """One process's access to the network."""

    @property
    def peer(self) -> str:
        """Our own id."""
        ...

    @property
    def address(self) -> str:
        """Where others reach us; valid after `start`. See `transport.address`."""
        ...

    async def start(self, receiver: Receiver) -> None:
        """Bind. Raises `ConfigError` when the address cannot be bound, naming it."""
        ...

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link:
        """A new outbound link, or the living one to that peer on that traffic_class. Returns at once; records
        that are sent before it is up wait. A peer that cannot be reached is a `on_link_lost`."""
        ...

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        """From any thread: copies of the buffers of one record, which may change afterwards. Large ones lie in memory
        that peers of this host can open without another copy, if there is any; else in this process's own.

        The buffers of a `broadcast` are shared even above the host's bound, and the small ones too,
        since each receiver would otherwise get a copy."""
        ...

    async def close(self, linger: float = 1.0) -> None:
        """Flush for at most `linger` seconds, then end everything. Idempotent."""
        ...

    def statistics(self) -> TransportStatistics: ...
