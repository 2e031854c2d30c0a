"""The routers of a process: how links over ZeroMQ are made, used and ended. Knows no zmq (see `sockets`).

A process has one bound ROUTER socket, which peers dial, and one that dials for each traffic_class in use. Answers go back on
the link that a question came by, so two peers that dial each other have two links and nothing to sort out. Every dial
has routing ids of its own, on both sides (ours is "<peer id>#<traffic_class>.<n>"): libzmq ignores a second connection with an
id that it has, and would abort the process if we named two connections alike.

The making of a link. The dialler says HELLO (who it is, whom it wants, the traffic_class), the other side answers WELCOME (who it
is) or BYE (why not). Records wait until then: a link that never came up has delivered nothing. A BYE also ends a
link, and so does the end of the connection, which the socket's monitor reports by its file descriptor; the
descriptor of a link is known from the message that made it. Events of the monitor are older than the message that is read
after them, but what the dead peer had sent may still lie in the socket: a link is ended once that is drained.
A dialler that closes waits for a BYE in return, for what libzmq has not read when a connection ends can be lost.
"""

from __future__ import annotations

import functools
from abc import abstractmethod

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport.address import Address
from runtime.transport.base import TrafficClass
from runtime.transport.failures import describe_rejection
from runtime.transport.zmq_engine import Engine, Hub
from runtime.transport.zmq_link import ZmqLink
from runtime.transport.zmq_socket import ACCEPTED, CONNECTED, DISCONNECTED, RouterSocket
from runtime.wire import frames

_LANES = {traffic_class.name: traffic_class for traffic_class in TrafficClass}
_DRAIN_S = 0.25


class LinkRouter(Engine):
    """What both sides of a link have in common: its mate, its end, the monitor of the socket."""

    def __init__(self, hub: Hub, socket: RouterSocket) -> None:
        super().__init__(hub, socket)
        self.by_fd: dict[int, bytes] = {}
        self.linger_s = self.settings.linger_s
        self._leaving = False
        """Some links are."""

    def start(self) -> None:
        super().start()
        self.loop.add_reader(self.socket.monitor_fd, self.read_monitor)
        self.read_monitor()

    def stop(self, linger_s: float) -> None:
        self.loop.remove_reader(self.socket.monitor_fd)
        super().stop(linger_s)

    def reject(self, link: ZmqLink | None, route: bytes, error: WireError) -> None:
        assert link is not None, "messages of strangers are not looked at"
        self.hub.count_rejected(link.peer, error)
        self.say(route, frames.BYE, str(error))
        link.flushed = True
        self.end(link, describe_rejection(error))

    def _said_bye(self, link: ZmqLink, batch: frames.RecordBatch) -> None:
        if batch.kind != frames.BYE:
            raise WireError("unexpected message", f"kind {batch.kind} on a link that is up")
        if not link.outbound:  # all was read: a dialler that closes may disconnect
            self.say(link.route, frames.BYE, "")
        self.end(link, frames.decode_texts(batch, 1)[0][:1000] or "closed by the peer")

    def flushed(self, link: ZmqLink) -> None:
        if not link.closing or not link.up:
            return
        if not link.flushed and not self.say(link.route, frames.BYE, "closed by the peer"):
            self.block(link)
            return
        link.flushed = True
        if not link.outbound:
            self.drop(link)  # the dialler disconnects when it has read all, until then we ignore it

    # ends

    def close_link(self, link: ZmqLink) -> None:
        """Flush and end; at the latest after the linger time."""
        link.stop_timer()
        link.timer = self.loop.call_later(self.linger_s, self.drop, link)
        if link.up:
            self.look_soon()
            self.flush(link)
        elif not link.departures.queued:
            self.drop(link)

    def drop(self, link: ZmqLink) -> None:
        """Forget a link without telling the receiver."""
        if link.ended:
            return
        link.clear()
        self.blocked.discard(link)
        self.forget(link)
        self.hub.gone.set()

    @abstractmethod
    def forget(self, link: ZmqLink) -> None: ...

    def end(self, link: ZmqLink, reason: str) -> None:
        """The link is lost."""
        if link.ended:
            return
        silent = link.closing
        self.drop(link)
        if not silent:
            self.hub.lost(link, reason)

    def connection_lost(self, link: ZmqLink, reason: str) -> None:
        """The connection is gone; what came by it is still to be read."""
        if not link.ended and link.leaving is None:
            link.leaving = reason, self.loop.time() + _DRAIN_S
            self._leaving = True
            link.departures.clear()
            self.pump_soon()

    def turn_over(self, drained: bool) -> None:
        leaving = [link for link in self.living() if link.leaving] if self._leaving else []
        self._leaving = bool(leaving)
        for link in leaving:
            reason, deadline = link.leaving or ("", 0.0)
            if drained or self.loop.time() >= deadline:
                self.end(link, reason)

    # the monitor

    def read_monitor(self) -> None:
        while (event := self.socket.event()) is not None:
            self.on_event(*event)

    def on_event(self, kind: int, fd: int, endpoint: str) -> None:
        if kind != DISCONNECTED:
            return
        route = self.by_fd.pop(fd, None)
        if route is None:
            return
        link = self.links.get(route)
        if link is not None:
            self.connection_lost(link, "connection lost")
        else:
            self.links.pop(route, None)

    def bind_fd(self, route: bytes, fd: int) -> None:
        """From now on the end of connection `fd` is the end of what is at `route`."""
        if self.by_fd.get(fd, route) != route:  # taken by a new connection: the old one has ended
            self.on_event(DISCONNECTED, fd, "")
        if fd >= 0:
            self.by_fd[fd] = route


class BoundRouter(LinkRouter):
    """The bound socket: links that others make."""

    strangers = True

    def __init__(self, hub: Hub, socket: RouterSocket) -> None:
        super().__init__(hub, socket)
        self._peers: dict[tuple[str, TrafficClass], ZmqLink] = {}
        self._alive: set[int] = set()
        self._silent: set[int] = set()
        """Connections over tcp:// that no message has come by: libzmq has not authenticated them, as far as we know."""

    def handshake(self, link: ZmqLink | None, route: bytes, batch: frames.RecordBatch) -> None:
        if link is not None:
            self._said_bye(link, batch)
            return
        if batch.kind == frames.BYE:
            self._turn_away(route, "")  # its hello was lost with the connection before this one
            return
        if batch.kind != frames.HELLO:
            raise WireError("no hello", f"kind {batch.kind} came first")
        peer, wanted, name = frames.decode_texts(batch, 3)
        traffic_class = _LANES.get(name)
        if traffic_class is None:
            raise WireError("malformed handshake", f"traffic_class {name!r}")
        if wanted != self.hub.peer:
            raise WireError("wrong peer", f"{wanted} was wanted, this is {self.hub.peer}")
        self.read_monitor()
        before = self._peers.get((peer, traffic_class))
        if before is not None and before.leaving is None:
            raise WireError("duplicate peer", f"{peer} has a link here")
        link = self.links[route] = ZmqLink(self, peer, route, traffic_class)
        if not self._answer(route, frames.WELCOME, self.hub.peer):
            link.closing = True  # gone again: nobody needs to hear of this link
            self.connection_lost(link, "connection lost")
            return
        self._peers[peer, traffic_class] = link
        link.fd = self.socket.descriptor()

    def reject(self, link: ZmqLink | None, route: bytes, error: WireError) -> None:
        if link is not None:
            super().reject(link, route, error)
            return
        self.hub.count_rejected(repr(route), error)
        self._turn_away(route, str(error))

    def _turn_away(self, route: bytes, why: str) -> None:
        if self._answer(route, frames.BYE, why):
            self.links[route] = None

    def _answer(self, route: bytes, kind: int, text: str) -> bool:
        """Say that to the sender of the last message, a stranger; from now on the end of its connection is noticed. False
        when that has ended. Its descriptor may be that of a new connection already, but then libzmq knows the
        route no more, once it has looked."""
        self.read_monitor()
        self.socket.readable()
        fd = self.socket.descriptor()
        if fd not in self._alive or not self.say(route, kind, text):
            return False
        self.bind_fd(route, fd)
        return True

    def forget(self, link: ZmqLink) -> None:
        if self._peers.get((link.peer, link.traffic_class)) is link:
            del self._peers[link.peer, link.traffic_class]
        if self.by_fd.get(link.fd) == link.route:
            self.links[link.route] = None  # still connected: ignored until it is not
        else:
            self.links.pop(link.route, None)

    def on_event(self, kind: int, fd: int, endpoint: str) -> None:
        if kind == ACCEPTED:
            self._alive.add(fd)
            if endpoint.startswith("tcp:"):
                self._silent.add(fd)
        else:
            self._alive.discard(fd)
            if fd in self._silent:
                self._silent.discard(fd)
                self.hub.count_silent(endpoint)
            super().on_event(kind, fd, endpoint)

    def bind_fd(self, route: bytes, fd: int) -> None:
        self._silent.discard(fd)
        super().bind_fd(route, fd)


class DiallingRouter(LinkRouter):
    """A socket that connects: links that we make, all for one traffic_class."""

    def __init__(self, hub: Hub, socket: RouterSocket, traffic_class: TrafficClass) -> None:
        super().__init__(hub, socket)
        self._lane = traffic_class
        self._dials = 0

    def dial(self, peer: str, address: Address) -> ZmqLink:
        endpoint = address.endpoint
        for link in self.living():
            if link.where == endpoint:
                # One that is being closed, or of a process that was at this address before. libzmq ends
                # connections by address, so the old one must go first.
                self.end(link, f"replaced: {endpoint} is {peer} now")
        self._dials += 1
        route = b"%d" % self._dials
        link = ZmqLink(self, peer, route, self._lane, address)
        self.links[route] = link
        self.look_soon()
        try:
            name = f"{self.hub.peer}#{self._lane.value}.{self._dials}"
            self.socket.connect(address, route, name.encode())
        except ConnectionError as error:
            self.loop.call_soon(self.end, link, f"cannot connect to {endpoint}: {error}")
            return link
        self.say(route, frames.HELLO, self.hub.peer, peer, self._lane.name)
        link.expect(self.settings.connect_s, functools.partial(self._give_up, link))
        return link

    def link_to(self, peer: str) -> ZmqLink | None:
        for link in self.living():
            if link.peer == peer and not link.closing:
                return link
        return None

    def _give_up(self, link: ZmqLink) -> None:
        self.end(link, self._explain_silence(link))

    def _explain_silence(self, link: ZmqLink) -> str:
        """Say why a link has not come up. libzmq tells nothing of the errors that it meets."""
        seconds = f"{self.settings.connect_s:g} s"
        if link.connected:
            keys = "other keys, or " if link.encrypted else ""
            causes = f"it may have {keys}too many open files: `ulimit -n`"
            return f"no answer from {link.where} within {seconds} ({causes})"
        try:
            limits.check_descriptors(1)
        except OSError as error:
            return f"{self.hub.peer} cannot connect: {limits.explain(error)}"
        return f"connection refused: nobody listens at {link.where} ({seconds})"

    def handshake(self, link: ZmqLink | None, route: bytes, batch: frames.RecordBatch) -> None:
        assert link is not None, "messages of strangers are not looked at"
        if link.up:
            self._said_bye(link, batch)
        elif batch.kind == frames.BYE:
            self.end(link, f"refused: {frames.decode_texts(batch, 1)[0]}")
        elif batch.kind != frames.WELCOME:
            raise WireError("no welcome", f"kind {batch.kind} came first")
        elif frames.decode_texts(batch, 1)[0] != link.peer:
            raise WireError("wrong peer", f"{link.where} is {frames.decode_texts(batch, 1)[0]}")
        else:
            self._up(link, self.socket.descriptor())

    def _up(self, link: ZmqLink, fd: int) -> None:
        link.up = True
        link.fd = fd
        self.bind_fd(link.route, fd)
        if not link.closing:
            link.stop_timer()
        self.flush(link)

    def forget(self, link: ZmqLink) -> None:
        self.links.pop(link.route, None)
        if self.by_fd.get(link.fd) == link.route:
            del self.by_fd[link.fd]
        self.socket.disconnect(link.where, self.linger_s if link.flushed else 0.0)
        self.look_soon()

    def on_event(self, kind: int, fd: int, endpoint: str) -> None:
        if kind != CONNECTED:
            super().on_event(kind, fd, endpoint)
            return
        for link in self.living():
            if link.where == endpoint:
                link.connected = True
