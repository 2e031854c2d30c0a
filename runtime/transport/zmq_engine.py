"""The engine of one ROUTER socket: receives and sends what there is, turn by turn. Knows no zmq (see `sockets`).

A socket's FD is edge-triggered: it fires when libzmq has news, which every call into it may swallow. So after each
send and each receive we ask for what is there, and go on until there is nothing, at most for `turn_s`: then the loop
gets its turn, and with it the other sockets. The bound one takes messages from its connections in turn, so that small
ones of the control traffic_class wait for one piece of a large buffer at most. The first record of a pass of the loop leaves at
once (a lone call must not wait for the loop), those after it leave as one message per link, and so do those sent
while we receive. A link whose peer does not keep up gets EAGAIN, keeps its records and tries again when the socket has
news. What messages mean, and when links begin and end, is `router`'s business.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import Counter

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport.base import Receiver, Record
from runtime.transport.failures import report_failure
from runtime.transport.pieces import Arrivals
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SegmentWriter, SharedMemoryPool
from runtime.transport.zmq_link import ZmqLink
from runtime.transport.zmq_socket import RouterSocket
from runtime.wire import frames

_log = logging.getLogger(__name__)

_CARRIERS = frozenset({frames.DATA, frames.LOOSE, frames.SPLIT, frames.PIECE})
_NUDGE_S = 0.002
_SILENT_S = 60.0


class Hub:
    """What the routers of a transport share: who we are, whom to tell, what is counted."""

    def __init__(
        self,
        peer: str,
        settings: SocketSettings,
        receiver: Receiver,
        pool: SharedMemoryPool | None = None,
    ) -> None:
        self.peer = peer
        self.settings = settings
        self._receiver = receiver
        self._pool = pool
        self.received = receiver.on_record
        self.lost = receiver.on_link_lost
        self.counts: Counter[str] = Counter()
        self.rejected: Counter[str] = Counter()
        self._silent_until: dict[str, float] = {}
        self.refused = 0
        """Connections that are about to end for their key, and are counted."""
        self.gone = asyncio.Event()
        """Set whenever a link has ended."""

    def reserve(self, header: bytes, sizes: list[int]) -> SegmentWriter | None:
        """Return shared memory for the large buffers of a record, if the receiver passes it on."""
        if self._pool is None or not self._receiver.is_relayed(header):
            return None
        return self._pool.reserve(sizes, broadcast=True)

    def count_rejected(self, who: str, error: WireError) -> None:
        """Logged once a minute for each reason."""
        self.rejected[error.reason] += 1
        now = asyncio.get_running_loop().time()
        if now >= self._silent_until.get(error.reason, now):
            self._silent_until[error.reason] = now + _SILENT_S
            text = "%s: dropped the connection of %s: %s (%d like it so far; logged once a minute)"
            _log.warning(text, self.peer, who, error, self.rejected[error.reason])

    def refuse(self, source: str) -> None:
        """Somebody at that IP address has a key that is not allowed."""
        self.refused += 1
        self.count_rejected(source, WireError("unknown key", "it is not one of this job's"))

    def count_silent(self, endpoint: str) -> None:
        """A connection has ended that never said who it is."""
        if self.refused:
            self.refused -= 1
        else:
            error = WireError("no handshake", "it did not, or could not, say who it is")
            self.count_rejected(f"a stranger who came to {endpoint}", error)


class Engine(ABC):
    """One ROUTER socket and its links by routing id."""

    strangers = False
    """Whether messages of unknown connections are looked at."""

    def __init__(self, hub: Hub, socket: RouterSocket) -> None:
        self.hub = hub
        self.settings = hub.settings
        self.socket = socket
        self.links: dict[bytes, ZmqLink | None] = {}
        """None: a connection that we dropped and ignore from now on."""
        self.loop = asyncio.get_running_loop()
        self._dirty: list[ZmqLink] = []
        self.blocked: set[ZmqLink] = set()
        self._pumping = False
        self._flush_handle: asyncio.Handle | None = None
        self._nudge_handle: asyncio.TimerHandle | None = None
        self._again_handle: asyncio.Handle | None = None

    def start(self) -> None:
        self.loop.add_reader(self.socket.fd, self.pump)
        self.pump()

    def stop(self, linger_s: float) -> None:
        self.loop.remove_reader(self.socket.fd)
        for handle in (self._flush_handle, self._nudge_handle, self._again_handle):
            if handle is not None:
                handle.cancel()
        for link in self.living():
            link.clear()
        self.socket.close(linger_s)

    def living(self) -> list[ZmqLink]:
        return [link for link in self.links.values() if link is not None]

    # receiving

    def pump(self) -> None:
        """Receive and send until there is nothing to do, or this turn is over."""
        again, self._again_handle = self._again_handle, None
        if again is not None:
            again.cancel()
        time = self.loop.time
        until, alone = time() + self.settings.turn_s, True
        self._pumping = True
        while True:
            # The answers to the first message do not wait for the others.
            while self._receive() and not alone and time() < until:
                pass
            alone = False
            if self._dirty:
                self._flush_dirty()
            if not self.socket.readable() and not self._retry_blocked():
                break
            if time() >= until:
                self._again_handle = self.loop.call_soon(self.pump)
                break
        self._pumping = False
        self.turn_over(drained=self._again_handle is None)

    def pump_soon(self) -> None:
        if self._again_handle is None:
            self._again_handle = self.loop.call_soon(self.pump)

    def _receive(self) -> bool:
        """Take one message; False when there is none."""
        message = self.socket.receive()
        if message is None:
            return False
        route, parts = message
        link = self.links.get(route)
        if link is None and (route in self.links or not self.strangers):
            return True  # dropped before
        try:
            batch = frames.decode_batch(parts, self.settings.limits)
            if batch.kind in _CARRIERS and link is not None and link.up:
                counts = self.hub.counts
                counts["messages_in"] += 1
                counts["bytes_in"] += sum(map(len, parts))
                if link.arrivals is None and batch.kind in (frames.SPLIT, frames.PIECE):
                    link.arrivals = Arrivals(self.settings.limits, self.hub.reserve)
                records = link.arrivals.take(batch) if link.arrivals else batch.records
                self.deliver(link, records)
            else:
                self.handshake(link, route, batch)
        except WireError as error:
            self.reject(link, route, error)
        except Exception as error:  # noqa: BLE001 - it ends this connection, and no other
            if link is None:
                self.reject(link, route, WireError("failed handshake", limits.explain(error)))
            else:
                self.fail(link, error)
        return True

    def deliver(self, link: ZmqLink, records: list[Record]) -> None:
        self.hub.counts["records_in"] += len(records)
        received = self.hub.received
        for record in records:
            if link.closing or link.ended:
                return
            try:
                received(link, record)
            except Exception as error:  # noqa: BLE001 - it ends this link, and no other
                self.fail(link, error)

    def fail(self, link: ZmqLink, error: Exception) -> None:
        """End a link for a fault of this process, and tell the other end why."""
        reason = report_failure(self.hub.peer, link, error)
        self.say(link.route, frames.BYE, reason)
        link.flushed = True
        self.end(link, reason)

    @abstractmethod
    def end(self, link: ZmqLink, reason: str) -> None:
        """Tell the receiver that the link is lost."""

    @abstractmethod
    def handshake(self, link: ZmqLink | None, route: bytes, batch: frames.RecordBatch) -> None:
        """A message about a link came in. `link`: None from a stranger. May raise `WireError`."""

    @abstractmethod
    def reject(self, link: ZmqLink | None, route: bytes, error: WireError) -> None:
        """End a connection for what it sent."""

    @abstractmethod
    def connection_lost(self, link: ZmqLink, reason: str) -> None: ...

    @abstractmethod
    def flushed(self, link: ZmqLink) -> None:
        """ZeroMQ has taken all that the link could send."""

    @abstractmethod
    def turn_over(self, drained: bool) -> None:
        """`drained`: nothing is left to be read."""

    # sending

    def flush_soon(self, link: ZmqLink) -> None:
        if self.look_soon() and not link.blocked:
            self.flush(link)
        else:
            link.dirty = True
            self._dirty.append(link)

    def look_soon(self) -> bool:
        """Flush at the end of this pass, and see what came: any call into the socket may have swallowed the
        FD's news. True when nobody asked for that in this pass before."""
        if self._flush_handle is not None or self._pumping:
            return False
        self._flush_handle = self.loop.call_soon(self._flush_and_look)
        return True

    def _flush_and_look(self) -> None:
        self._flush_handle = None
        self._flush_dirty()
        if self.socket.readable() or self.blocked:
            self.pump()

    def _flush_dirty(self) -> None:
        dirty, self._dirty = self._dirty, []
        for link in dirty:
            link.dirty = False
            if not link.blocked:
                self.flush(link)

    def flush(self, link: ZmqLink) -> None:
        """Hand the link's records to ZeroMQ, as far as it takes them."""
        departures = link.departures
        while departures.queued and link.up:
            if link.unsent > self.settings.high_water:
                link.reap()
            if link.unsent > self.settings.high_water or not self._open(link):
                self.block(link)
                return
            try:
                message = departures.message()
                trackers = self.socket.finish(message.parts)
            except Exception as error:  # noqa: BLE001 - it ends this link, and no other
                self._stop_sending(link, error)
                return
            for tracker, length in trackers:
                link.trackers.append((tracker, length))
                link.unsent += length
                self._nudge()
            counts = self.hub.counts
            counts["messages_out"] += 1
            counts["records_out"] += message.records
            counts["bytes_out"] += message.size
        if link.blocked:
            link.blocked = False
            self.blocked.discard(link)
        self.flushed(link)

    def _stop_sending(self, link: ZmqLink, error: Exception) -> None:
        """Give up the message that was begun, and with it the link."""
        self.socket.abort()
        link.up = False
        link.departures.clear()
        self.blocked.discard(link)
        # Not at once: whoever is sending a call now has yet to note that it went by this link.
        self.loop.call_soon(self.fail, link, error)

    def _open(self, link: ZmqLink) -> bool:
        """Begin a message to the link's peer; False when its pipe is full, or the link is gone."""
        try:
            return self.socket.begin(link.route)
        except ConnectionError as error:
            self.connection_lost(link, f"connection lost: {error}")
            return False

    def block(self, link: ZmqLink) -> None:
        if link.up:
            link.blocked = True
            self.blocked.add(link)
            self._nudge()

    def _retry_blocked(self) -> bool:
        """True when some of them could send again (and the socket is to be asked again)."""
        if not self.blocked:
            return False
        before = len(self.blocked)
        for link in list(self.blocked):
            self.flush(link)
        return len(self.blocked) < before

    def _nudge(self) -> None:
        """Look again in a moment: nothing tells when ZeroMQ has let go of a buffer."""
        if self._nudge_handle is None:
            self._nudge_handle = self.loop.call_later(_NUDGE_S, self._on_nudge)

    def _on_nudge(self) -> None:
        self._nudge_handle = None
        waiting = False
        for link in self.links.values():
            if link is not None and link.trackers:
                link.reap()
                waiting = waiting or bool(link.trackers)
        self.pump()
        if waiting or self.blocked:
            self._nudge()

    def say(self, route: bytes, kind: int, *texts: str) -> bool:
        """Send a message about the link itself; False when the peer's pipe is full or gone."""
        self.look_soon()
        records = [Record(text.encode("utf-8", "replace")[:4096]) for text in texts]
        try:
            if not self.socket.begin(route):
                return False
        except ConnectionError:
            return False
        self.socket.finish(frames.encode_batch(records, kind))
        return True
