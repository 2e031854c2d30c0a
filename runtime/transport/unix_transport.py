"""Implements the links between the processes of one host, over unix sockets.

A round trip over ZeroMQ has four more hand-overs between threads, and cannot pass shared memory.

A process that listens at "ipc:///path" also has a socket at "/path.u". Its mode is 0600, and
processes of other users are refused. The dialler sends HELLO with its id, the id of the peer that
it wants, and the traffic class. Records follow at once, without a WELCOME, because a path belongs
to one start of one process. A link ends with a BYE, or with its connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import os
import socket
from collections.abc import Sequence

from runtime.base import limits
from runtime.errors import Closed, ConfigError, MisuseError, WireError
from runtime.transport.address import Address, derive_unix_path
from runtime.transport.base import (
    Buffer,
    Link,
    Receiver,
    TrafficClass,
    copy_buffers,
)
from runtime.transport.failures import FailedLink, describe_bye, report_failure
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.unix_connection import UnixConnection
from runtime.transport.unix_link import UnixHub, UnixLink
from runtime.transport.unix_listener import Acceptor
from runtime.wire import frames

_LISTEN_BACKLOG = 1024
_TRAFFIC_CLASSES_BY_NUMBER = {str(member.value): member for member in TrafficClass}
"""The traffic classes, by the number that stands for each in a link's HELLO message."""


class UnixTransport:
    """One process's access to the other processes of its host.

    `address` is an ipc address for which `derive_unix_path` gives a path. `pool` is the shared
    memory for large buffers, and is closed with the transport.
    """

    def __init__(
        self,
        peer: str,
        address: Address,
        pool: SharedMemoryPool | None = None,
        settings: SocketSettings | None = None,
    ) -> None:
        self.peer = peer
        self._address = address
        self._pool = pool
        self._settings = settings or SocketSettings()
        self._hub: UnixHub | None = None
        self._acceptor: Acceptor | None = None
        self._links: set[UnixLink] = set()
        self._outbound_links: dict[tuple[str, TrafficClass], UnixLink] = {}
        self._link_ended = asyncio.Event()
        """Is set whenever a link has ended."""
        self._closed = False

    async def start(self, receiver: Receiver) -> None:
        """Begin to accept links. Raises `ConfigError` if the socket cannot be bound."""
        hub = UnixHub(
            self.peer, self._settings, receiver, self._on_link_message, self._remove_ended_link
        )
        self._hub = hub
        if self._pool is not None:
            self._pool.free_idle_periodically(hub.loop)
        listen = functools.partial(_open_listening_socket, self._address)
        listening = await asyncio.to_thread(listen)
        self._acceptor = Acceptor(listening, listen, functools.partial(self._accept_link, hub))

    def connect(
        self, peer: str, address: Address, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link | None:
        """Return the open outbound link to `peer` for that traffic class, or dial a new one.

        Return None if no unix socket takes the connection now.
        """
        if self._closed:
            raise Closed(f"the transport of {self.peer} is closed")
        if self._hub is None:
            raise MisuseError(f"the transport of {self.peer} is not started")
        link = self._outbound_links.get((peer, traffic_class))
        path = derive_unix_path(address)
        if path is None or (link is not None and not link.closing):
            return link

        link = UnixLink(self._hub, peer, traffic_class, outbound=True)
        try:
            connection = self._attach_socket(link, _connect_socket(path))
        except OSError as error:
            if not limits.is_reached(error):
                return None
            # Fail the link instead of falling back to ZeroMQ, which would hit the same limit.
            # libzmq does not report that error, so its dial might fail only at the timeout.
            return FailedLink(self.peer, peer, traffic_class, error, self._hub.on_link_lost)
        self._outbound_links[peer, traffic_class] = link
        self._send_hello(link, connection)
        return link

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        """Copy the buffers of one record, as `Transport.stage` describes."""
        if self._pool is None:
            return copy_buffers(buffers)
        return self._pool.stage(buffers, broadcast)

    async def close(self, linger: float = 1.0) -> None:
        """Close all links with the linger time `linger`, and wait for them. It is idempotent."""
        was_closed = self._closed
        self._closed = True
        if was_closed or self._hub is None:
            return
        if self._acceptor is not None:
            self._acceptor.close()
            await asyncio.to_thread(_unlink, str(derive_unix_path(self._address)))
        self._hub.linger_s = linger
        for link in list(self._links):
            link.close()
        try:
            while self._links:
                self._link_ended.clear()
                await self._link_ended.wait()
        finally:
            for link in list(self._links):
                link.drop()
            if self._pool is not None:
                await asyncio.to_thread(self._pool.close)

    # -- making links -------------------------------------------------------------------------

    def _attach_socket(self, link: UnixLink, sock: socket.socket) -> UnixConnection:
        """Give `link` its socket. Raises `OSError`, and closes the socket then."""
        try:
            connection = UnixConnection(
                sock, on_readable=link.receive, on_drained=link.flush, on_broken=link.stop_sending
            )
        except OSError:
            sock.close()
            raise
        link.connection = connection
        self._links.add(link)
        return connection

    def _send_hello(self, link: UnixLink, connection: UnixConnection) -> None:
        """Open a new outbound link with a HELLO message, if the same user runs the peer."""
        peer_uid = connection.read_peer_uid()
        if peer_uid != os.geteuid():
            reason = f"the socket of {link.peer} belongs to another user ({peer_uid})"
            # End the link in a later turn of the loop, since the caller of `connect` does not know
            # it yet.
            link.start_timeout(0, lambda: link.end(reason))
            return
        link.send_link_message(frames.HELLO, self.peer, link.peer, str(link.traffic_class.value))
        link.bring_up()

    def _accept_link(self, hub: UnixHub, sock: socket.socket) -> None:
        """Make a link of a connection that was accepted, and wait for its HELLO."""
        link = UnixLink(hub, "", TrafficClass.RPC, outbound=False)
        try:
            connection = self._attach_socket(link, sock)
        except OSError as error:
            report_failure(self.peer, link, error)
            return
        peer_uid = connection.read_peer_uid()
        if peer_uid != os.geteuid():
            hub.reject(link, WireError("other user", f"uid {peer_uid}"))
            return
        timeout_s = self._settings.connect_s
        no_hello = WireError("no hello", f"within {timeout_s:g} s")
        # Log the timeout only at INFO level. On a busy host, even the job's own processes can be
        # that late with their HELLO.
        link.start_timeout(timeout_s, functools.partial(hub.reject, link, no_hello, logging.INFO))

    def _on_link_message(self, link: UnixLink, batch: frames.RecordBatch) -> None:
        """Handle a link's HELLO or its BYE. Raises `WireError` for any other message."""
        if not link.up:
            self._handle_hello(link, batch)
        elif batch.kind == frames.BYE:
            link.end(describe_bye(batch))
        else:
            raise WireError("unexpected message", f"kind {batch.kind} on a link that is up")

    def _handle_hello(self, link: UnixLink, batch: frames.RecordBatch) -> None:
        """Check the HELLO message that opens an inbound link, and let the link carry records."""
        if batch.kind != frames.HELLO:
            raise WireError("no hello", f"kind {batch.kind} came first")
        peer, addressed_peer, class_number = frames.decode_texts(batch, 3)
        if addressed_peer != self.peer:
            raise WireError("wrong peer", f"{addressed_peer} was wanted, this is {self.peer}")
        if class_number not in _TRAFFIC_CLASSES_BY_NUMBER:
            raise WireError("malformed handshake", f"traffic class {class_number!r}")
        link.peer = peer
        link.traffic_class = _TRAFFIC_CLASSES_BY_NUMBER[class_number]
        link.bring_up()

    def _remove_ended_link(self, link: UnixLink) -> None:
        """Remove a link that has ended from the transport's tables."""
        self._links.discard(link)
        if self._outbound_links.get((link.peer, link.traffic_class)) is link:
            del self._outbound_links[link.peer, link.traffic_class]
        self._link_ended.set()


def _open_listening_socket(address: Address) -> socket.socket:
    """Return a listening socket at the unix path of `address`. Raises `ConfigError`."""
    path = str(derive_unix_path(address))
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        os.fchmod(sock.fileno(), 0o600)  # `bind` makes the file with this mode.
        try:
            sock.bind(path)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            _remove_stale_socket(address, path)
            sock.bind(path)
        sock.listen(_LISTEN_BACKLOG)
    except OSError as error:
        sock.close()
        raise ConfigError(f"cannot bind {address}: {path}: {error}") from None
    except BaseException:
        sock.close()
        raise
    return sock


def _remove_stale_socket(address: Address, path: str) -> None:
    """Remove the file that a dead process has left. Raises `ConfigError` if a process listens."""
    try:
        _connect_socket(path).close()
    except ConnectionRefusedError:
        os.unlink(path)
    else:
        raise ConfigError(f"cannot bind {address}: another process listens there")


def _connect_socket(path: str) -> socket.socket:
    """Return a non-blocking socket that is connected to `path`, which takes no waiting.

    Raises `OSError`. That is a `BlockingIOError` if too many connections wait to be accepted.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.connect(path)
    except BaseException:
        sock.close()
        raise
    return sock


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
