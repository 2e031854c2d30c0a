"""Makes and ends the links that run over ZeroMQ.

A process has one bound ROUTER socket, which peers dial, and one dialling socket for each traffic
class in use. An answer goes back on the link by which its call came. So two peers that dial each
other have two links, and no conflict to resolve.

Every dial has new routing ids on both sides, and the dialler's is "<peer id>#<traffic class>.<n>".
libzmq ignores a second connection with an id that it knows, and aborts the process if we give two
connections the same name.

The handshake: the dialler sends HELLO with its id, the id of the peer that it wants, and the
traffic class. The other side answers WELCOME with its id, or BYE with the reason for refusing.
Records wait until then, so a link that never came up has delivered nothing.

A link ends with a BYE, or with its connection. The socket's monitor reports a connection's end by
its file descriptor, which is known from the message that made the link. An event of the monitor is
older than any message that is read after it. But what a dead peer has sent may still lie in the
socket, so its link is ended only when the socket is drained. A BYE and the end of a connection also
wait for what the link's stripes are still bringing.

What libzmq has not written or read when a connection ends can be lost. So a closing link lasts
until the peer has read its BYE, which a listener shows by a BYE in return, and a dialler by
disconnecting. It ends earlier if the peer takes nothing for the linger time, or is dialled again.

No socket both listens and dials, since two peers that dial each other would then give it two
connections with one routing id. The number of sockets does not grow with the number of peers.
"""

from __future__ import annotations

import functools
from abc import abstractmethod

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport.address import Address
from runtime.transport.base import CONNECTION_LOST, TrafficClass
from runtime.transport.failures import describe_bye, describe_rejection
from runtime.transport.zmq_engine import SocketEngine, ZmqHub
from runtime.transport.zmq_link import ZmqLink
from runtime.transport.zmq_socket import ACCEPTED, CONNECTED, DISCONNECTED, RouterSocket
from runtime.wire import frames

_TRAFFIC_CLASSES_BY_NAME = {traffic_class.name: traffic_class for traffic_class in TrafficClass}


class LinkRouter(SocketEngine):
    """The base class of `BoundRouter` and `DiallingRouter`. It ends closed and lost links."""

    def __init__(self, hub: ZmqHub, socket: RouterSocket) -> None:
        super().__init__(hub, socket)
        self.routes_by_fd: dict[int, bytes] = {}
        self.linger_s = self.settings.linger_s
        self._has_draining_links = False

    def start(self) -> None:
        super().start()
        self.loop.add_reader(self.socket.monitor_fd, self.read_monitor)
        self.read_monitor()

    def stop(self, linger_s: float) -> None:
        self.loop.remove_reader(self.socket.monitor_fd)
        super().stop(linger_s)

    # -- ending links -------------------------------------------------------------------------

    def reject(self, link: ZmqLink | None, route: bytes, error: WireError) -> None:
        assert link is not None, "messages of unknown connections are not read"
        self.hub.count_rejected(link.peer, error)
        self.break_off(link, describe_rejection(error), str(error))

    def _handle_bye(self, link: ZmqLink, batch: frames.RecordBatch) -> None:
        """End an established link because its peer has sent the closing message BYE.

        Raises `WireError` for any other message.
        """
        if batch.kind != frames.BYE:
            raise WireError("unexpected message", f"kind {batch.kind} on a link that is up")
        reason = describe_bye(batch)
        if link.awaits_stripes:
            link.unread_bye = batch
            return
        if not link.outbound:
            # Answer with a BYE. It tells the dialler that we have read everything, so that it may
            # disconnect.
            self.send_link_message(link.route, frames.BYE, "")
        self.end(link, reason)

    def close_link(self, link: ZmqLink) -> None:
        """Send what a link has queued and end it, or end it when it stalls for the linger time."""
        link.start_lingering(self.linger_s, functools.partial(self._drop_stalled_link, link))
        if link.up:
            self.schedule_poll()
            self.flush(link)
        elif not link.send_queue.queued_bytes:
            self.drop(link)

    def _drop_stalled_link(self, link: ZmqLink) -> None:
        # Clear `flushed`, so that ZeroMQ does not linger for this stalled peer a second time.
        link.flushed = False
        self.drop(link)

    def on_flushed(self, link: ZmqLink) -> None:
        """Send the BYE of a closing link, now that its records have left."""
        if not link.closing or not link.up or link.flushed:
            return
        link.flushed = self.send_link_message(link.route, frames.BYE, "closed by the peer")
        if not link.flushed:
            self.mark_blocked(link)

    def end(self, link: ZmqLink, reason: str) -> None:
        """End a link, and tell the receiver that it is lost, unless the receiver has closed it."""
        if link.ended:
            return
        was_closing = link.closing
        self.drop(link)
        if not was_closing:
            self.hub.on_link_lost(link, reason)

    def drop(self, link: ZmqLink) -> None:
        """End a link without telling the receiver."""
        if link.ended:
            return
        link.mark_ended()
        self.blocked_links.discard(link)
        self.forget(link)
        self.hub.link_ended.set()

    @abstractmethod
    def forget(self, link: ZmqLink) -> None:
        """Remove a link that has ended from the router's tables."""

    def on_connection_lost(self, link: ZmqLink, reason: str) -> None:
        """Have the link ended when the last messages of its connection are read."""
        if not link.ended and link.draining is None:
            link.keep_draining(reason)
            self._has_draining_links = True
            link.send_queue.clear()
            if link.stripes is not None:
                link.stripes.stop_waiting()
            self.pump_soon()

    def on_turn_end(self, drained: bool) -> None:
        """End each link without a connection, once its last messages are read or overdue."""
        if not self._has_draining_links:
            return
        draining = [(link, link.draining) for link in self.list_links() if link.draining]
        self._has_draining_links = bool(draining)
        for link, (reason, deadline) in draining:
            if not link.awaits_stripes and (drained or self.loop.time() >= deadline):
                self.end(link, reason)

    # -- the monitor --------------------------------------------------------------------------

    def read_monitor(self) -> None:
        """Handle all events that the socket's monitor has."""
        while (event := self.socket.receive_event()) is not None:
            self.on_monitor_event(*event)

    def on_monitor_event(self, kind: int, fd: int, endpoint: str) -> None:
        """Handle the end of a connection. The subclasses handle the other events."""
        if kind != DISCONNECTED:
            return
        route = self.routes_by_fd.pop(fd, None)
        if route is None:
            return
        link = self.links.get(route)
        if link is not None:
            self.on_connection_lost(link, CONNECTION_LOST)
        else:
            self.links.pop(route, None)

    def watch_connection(self, route: bytes, fd: int) -> None:
        """Record that the connection `fd` is that of `route`, so that its end is noticed."""
        if self.routes_by_fd.get(fd, route) != route:
            # A new connection has this descriptor, so the one that had it before has ended.
            self.on_monitor_event(DISCONNECTED, fd, "")
        if fd >= 0:
            self.routes_by_fd[fd] = route


class BoundRouter(LinkRouter):
    """The router of the bound socket, which accepts the links that other processes dial."""

    accepts_new_connections = True

    def __init__(self, hub: ZmqHub, socket: RouterSocket) -> None:
        super().__init__(hub, socket)
        self._links_by_peer: dict[tuple[str, TrafficClass], ZmqLink] = {}
        self._open_fds: set[int] = set()
        self._fds_without_message: set[int] = set()
        """The tcp:// connections that have sent no message, and so may not be authenticated."""

    def on_link_message(
        self, link: ZmqLink | None, route: bytes, batch: frames.RecordBatch
    ) -> None:
        """Handle the HELLO of a new connection, or the BYE of a link."""
        if link is not None:
            self._handle_bye(link, batch)
        elif batch.kind == frames.BYE:
            # A BYE can be the first message if the dialler's HELLO was lost with an earlier
            # connection. That is no violation of the protocol, so refuse without an error.
            self._refuse_connection(route, "")
        elif batch.kind == frames.HELLO:
            self._handle_hello(route, batch)
        else:
            raise WireError("no hello", f"kind {batch.kind} came first")

    def _handle_hello(self, route: bytes, batch: frames.RecordBatch) -> None:
        """Check a HELLO, make its link, and answer WELCOME. Raises `WireError` to refuse it."""
        peer, addressed_peer, class_name = frames.decode_texts(batch, 3)
        traffic_class = _TRAFFIC_CLASSES_BY_NAME.get(class_name)
        if traffic_class is None:
            raise WireError("malformed handshake", f"traffic class {class_name!r}")
        if addressed_peer != self.hub.peer:
            raise WireError("wrong peer", f"{addressed_peer} was wanted, this is {self.hub.peer}")

        # Read the monitor's events first, since the peer's earlier connection may just have ended.
        self.read_monitor()
        earlier_link = self._links_by_peer.get((peer, traffic_class))
        if earlier_link is not None and earlier_link.draining is None and not earlier_link.closing:
            raise WireError("duplicate peer", f"{peer} has a link here")

        link = ZmqLink(self, peer, route, traffic_class)
        is_tcp = self.socket.get_sender_fd() in self._fds_without_message
        link.encrypted = is_tcp and self.settings.security is not None
        self.links[route] = link
        if not self._answer_new_connection(route, frames.WELCOME, self.hub.peer):
            # The peer has gone already. Mark the link as closing, so that its loss is not reported
            # to the receiver, which has never seen it.
            link.closing = True
            self.on_connection_lost(link, CONNECTION_LOST)
            return
        self._links_by_peer[peer, traffic_class] = link
        link.fd = self.socket.get_sender_fd()
        # Close the new link at once if the transport is closing. The transport waits for all links
        # to end, but has closed only those that existed when it began.
        if self.hub.is_closing:
            link.close()

    def reject(self, link: ZmqLink | None, route: bytes, error: WireError) -> None:
        if link is not None:
            super().reject(link, route, error)
            return
        self.hub.count_rejected(repr(route), error)
        self._refuse_connection(route, str(error))

    def _refuse_connection(self, route: bytes, reason: str) -> None:
        """Answer a new connection with BYE, and ignore it from now on."""
        if self._answer_new_connection(route, frames.BYE, reason):
            self.links[route] = None

    def _answer_new_connection(self, route: bytes, kind: int, text: str) -> bool:
        """Answer a new connection's first message, and watch for that connection's end.

        Return False if it has ended already. The descriptor of an ended connection may already
        belong to a new one. But libzmq then no longer knows the route once it has been polled, so
        that sending fails.
        """
        self.read_monitor()
        self.socket.poll_readable()
        fd = self.socket.get_sender_fd()
        if fd not in self._open_fds or not self.send_link_message(route, kind, text):
            return False
        self.watch_connection(route, fd)
        return True

    def forget(self, link: ZmqLink) -> None:
        if self._links_by_peer.get((link.peer, link.traffic_class)) is link:
            del self._links_by_peer[link.peer, link.traffic_class]
        if self.routes_by_fd.get(link.fd) == link.route:
            # The connection is still open. Mark its route with None, so that further messages on it
            # are ignored.
            self.links[link.route] = None
        else:
            self.links.pop(link.route, None)

    def on_monitor_event(self, kind: int, fd: int, endpoint: str) -> None:
        """Track the open connections, and count those that end without having sent anything."""
        if kind == ACCEPTED:
            self._open_fds.add(fd)
            if endpoint.startswith("tcp:"):
                self._fds_without_message.add(fd)
            return
        self._open_fds.discard(fd)
        if fd in self._fds_without_message:
            self._fds_without_message.discard(fd)
            self.hub.count_silent_connection(endpoint)
        super().on_monitor_event(kind, fd, endpoint)

    def watch_connection(self, route: bytes, fd: int) -> None:
        self._fds_without_message.discard(fd)
        super().watch_connection(route, fd)


class DiallingRouter(LinkRouter):
    """The router of a dialling socket, which makes this process's links of one traffic class."""

    def __init__(self, hub: ZmqHub, socket: RouterSocket, traffic_class: TrafficClass) -> None:
        super().__init__(hub, socket)
        self._traffic_class = traffic_class
        self._dial_count = 0

    def dial(self, peer: str, address: Address) -> ZmqLink:
        """Connect to `address` and send HELLO. Return the link, which is not up yet."""
        endpoint = address.endpoint
        for link in self.list_links():
            if link.endpoint == endpoint:
                # End the old link to this address first. It is closing, or leads to a process that
                # had the address before. libzmq disconnects by address, so ending it later would
                # also end the new connection.
                self.end(link, f"replaced: {endpoint} is {peer} now")

        self._dial_count += 1
        route = b"%d" % self._dial_count
        link = ZmqLink(self, peer, route, self._traffic_class, address)
        self.links[route] = link
        self.schedule_poll()
        try:
            own_routing_id = f"{self.hub.peer}#{self._traffic_class.value}.{self._dial_count}"
            self.socket.connect(address, route, own_routing_id.encode())
        except ConnectionError as error:
            self.loop.call_soon(self.end, link, f"cannot connect to {endpoint}: {error}")
            return link
        self.send_link_message(route, frames.HELLO, self.hub.peer, peer, self._traffic_class.name)
        link.start_timeout(
            self.settings.connect_s, functools.partial(self._handle_dial_timeout, link)
        )
        return link

    def find_link(self, peer: str) -> ZmqLink | None:
        """Return the link to `peer`, unless there is none or it is closing."""
        for link in self.list_links():
            if link.peer == peer and not link.closing:
                return link
        return None

    def _handle_dial_timeout(self, link: ZmqLink) -> None:
        """Give up a dial, but first wait on for a peer that may be paused or hold its GIL."""
        extra_s = self.settings.paused_peer_s if link.connected else 0.0
        reason = self._explain_dial_timeout(link, self.settings.connect_s + extra_s)
        link.start_timeout(extra_s, functools.partial(self.end, link, reason))

    def _explain_dial_timeout(self, link: ZmqLink, waited_s: float) -> str:
        """Return the likely reason why a dial has timed out. libzmq does not report its errors."""
        if link.connected:
            keys = "other keys, or " if link.encrypted else ""
            causes = f"it may have {keys}too many open files: `ulimit -n`"
            return f"no answer from {link.endpoint} within {waited_s:g} s ({causes})"
        try:
            limits.check_descriptors(1)
        except OSError as error:
            return f"{self.hub.peer} cannot connect: {limits.explain(error)}"
        return f"connection refused: nobody listens at {link.endpoint} ({waited_s:g} s)"

    def on_link_message(
        self, link: ZmqLink | None, route: bytes, batch: frames.RecordBatch
    ) -> None:
        """Handle the answer to a HELLO, or the BYE of a link that is up."""
        assert link is not None, "messages of unknown connections are not read"
        if link.up:
            self._handle_bye(link, batch)
        elif batch.kind == frames.BYE:
            (reason,) = frames.decode_texts(batch, 1)
            self.end(link, f"refused: {reason}")
        elif batch.kind == frames.WELCOME:
            self._handle_welcome(link, batch)
        else:
            raise WireError("no welcome", f"kind {batch.kind} came first")

    def _handle_welcome(self, link: ZmqLink, batch: frames.RecordBatch) -> None:
        """Start sending on a link that the listener has accepted with a WELCOME message.

        Raises `WireError` if the wrong peer has answered.
        """
        (peer,) = frames.decode_texts(batch, 1)
        if peer != link.peer:
            raise WireError("wrong peer", f"{link.endpoint} is {peer}")
        link.up = True
        link.fd = self.socket.get_sender_fd()
        self.watch_connection(link.route, link.fd)
        # Stop the handshake's timeout. If the link is closing, its timer limits the linger time
        # instead, and must keep running.
        if not link.closing:
            link.stop_timer()
        self.flush(link)

    def forget(self, link: ZmqLink) -> None:
        self.links.pop(link.route, None)
        if self.routes_by_fd.get(link.fd) == link.route:
            del self.routes_by_fd[link.fd]
        linger_s = self.linger_s if link.flushed else 0.0
        self.socket.disconnect(link.endpoint, linger_s)
        self.schedule_poll()

    def on_monitor_event(self, kind: int, fd: int, endpoint: str) -> None:
        if kind != CONNECTED:
            super().on_monitor_event(kind, fd, endpoint)
            return
        for link in self.list_links():
            if link.endpoint == endpoint:
                link.connected = True
