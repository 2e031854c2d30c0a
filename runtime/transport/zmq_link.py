"""One end of a link over ZeroMQ: its state, the records that wait to leave, what ZeroMQ still holds of them."""

from __future__ import annotations

from collections import deque
from typing import Protocol

from runtime.errors import MisuseError, WireError
from runtime.transport.address import Address
from runtime.transport.base import Record, TrafficClass
from runtime.transport.link_timer import Timed
from runtime.transport.pieces import Arrivals, Departures
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_socket import Tracker
from runtime.wire import frames


class LinkOwner(Protocol):
    """The socket that a link goes by. See `router`."""

    settings: SocketSettings

    def flush(self, link: ZmqLink) -> None: ...
    def flush_soon(self, link: ZmqLink) -> None: ...
    def look_soon(self) -> bool: ...
    def close_link(self, link: ZmqLink) -> None: ...


class ZmqLink(Timed):
    """One end of a link. Implements `base.Link`."""

    delivers_after_death = False

    def __init__(
        self,
        router: LinkOwner,
        peer: str,
        route: bytes,
        traffic_class: TrafficClass,
        endpoint: Address | None = None,
    ) -> None:
        self.peer = peer
        self.traffic_class = traffic_class
        self.outbound = endpoint is not None
        self.route = route
        self.where = endpoint.endpoint if endpoint is not None else ""
        """Where it leads to, as ZeroMQ and messages say it."""
        self.encrypted = endpoint is not None and bool(endpoint.key)
        self.up = endpoint is None
        """Both sides know each other: records may flow."""
        self.ended = False
        self.closing = False
        self.dirty = False
        self.blocked = False
        self.connected = False
        self.flushed = False
        """ZeroMQ has all of it, and is to be given time to write it."""
        self.fd = -1
        self.unsent = 0
        """Bytes of large buffers that ZeroMQ still holds."""
        self.trackers: deque[tuple[Tracker, int]] = deque()
        self.departures = Departures(router.settings)
        self.arrivals: Arrivals | None = None
        """Made when the first record comes in parts."""
        self.leaving: tuple[str, float] | None = None
        """The connection is gone: why, and until when what came by it is still read."""
        self._router = router
        self._early = router.settings.batch_bytes

    def send(self, record: Record, ordered: bool = True) -> None:
        header, buffers = record
        size = len(header)
        if buffers or size > self._early:
            try:
                size = frames.check_record(record, self._router.settings.limits)
            except WireError as error:
                raise MisuseError(f"too large to be sent to {self.peer}: {error}") from None
        if self.closing or self.ended:
            return
        self.departures.put(record, size, ordered)
        if self.departures.queued >= self._early and not self.blocked and self.up:
            self._router.flush(self)
            self._router.look_soon()
        elif not self.dirty:
            self._router.flush_soon(self)

    def send_now(self, record: Record) -> bool:
        return False

    def count_queued_bytes(self) -> int:
        self.reap()
        return self.departures.queued + self.unsent

    def close(self) -> None:
        if not self.closing and not self.ended:
            self.closing = True
            self._router.close_link(self)

    def reap(self) -> None:
        """Forget the large buffers that ZeroMQ has let go of."""
        while self.trackers and self.trackers[0][0].done:
            self.unsent -= self.trackers.popleft()[1]

    def clear(self) -> None:
        """The link has ended."""
        self.up, self.ended = False, True
        self.departures.clear()
        self.arrivals = None
        self.trackers.clear()
        self.unsent = 0
        self.stop_timer()
