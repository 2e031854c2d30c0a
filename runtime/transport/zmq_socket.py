"""One ROUTER socket with its monitor, as plain calls that never block."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import random
import socket as plain_socket
import struct
from typing import Any, Protocol

import zmq
from zmq.utils.garbage import gc as zmq_collector

from runtime.base import limits
from runtime.errors import ConfigError
from runtime.transport.address import Address, parse
from runtime.transport.base import Buffer
from runtime.transport.settings import SocketSettings

ACCEPTED, CONNECTED, DISCONNECTED = range(3)
"""What a monitor tells about a connection."""

_NOBLOCK, _MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS, _POLLIN = int(zmq.EVENTS), int(zmq.POLLIN)
_EVENT_KINDS = {
    int(zmq.EVENT_ACCEPTED): ACCEPTED,
    int(zmq.EVENT_CONNECTED): CONNECTED,
    int(zmq.EVENT_DISCONNECTED): DISCONNECTED,
}
# Not ACCEPT_FAILED: without free descriptors there are 100,000 a second.
_EVENT_MASK = sum(_EVENT_KINDS)
_SOCKET_DESCRIPTORS = 3
"""Those of a socket, and of the two ends of its monitor."""
_COLLECTOR_DESCRIPTORS = 16
"""More than pyzmq's collector opens, with the context that it has to itself."""


class Tracker(Protocol):
    """Of a large buffer that was handed to ZeroMQ."""

    @property
    def done(self) -> bool:
        """ZeroMQ has let go of it."""
        ...


class RouterSocket:
    """One ROUTER socket and its monitor. No call blocks."""

    def __init__(self, context: zmq.Context[Any], settings: SocketSettings) -> None:
        """Raises `OSError` or `zmq.ZMQError` if the process has too many open files."""
        # First, or a socket that is half made would keep the context from ending.
        limits.check_descriptors(_SOCKET_DESCRIPTORS)
        made = self._socket = context.socket(zmq.ROUTER)
        self._settings = settings
        made.setsockopt(zmq.ROUTER_MANDATORY, 1)
        made.setsockopt(zmq.LINGER, int(settings.linger_s * 1000))
        made.setsockopt(zmq.SNDHWM, settings.pipe_messages)
        made.setsockopt(zmq.RCVHWM, settings.unread_messages)
        made.setsockopt(zmq.MAXMSGSIZE, settings.limits.buffer_bytes)
        made.setsockopt(zmq.HANDSHAKE_IVL, int(settings.connect_s * 1000))
        made.setsockopt(zmq.RECONNECT_IVL, 10)
        made.setsockopt(zmq.RECONNECT_IVL_MAX, 100)
        made.setsockopt(zmq.BACKLOG, 1024)
        news = f"inproc://monitor-{id(self)}"
        made.monitor(news, _EVENT_MASK)
        self._monitor = context.socket(zmq.PAIR)
        # libzmq's thread waits where there is no room, with a lock that `close` needs: a flood of connections while the
        # loop is busy would be the end.
        self._monitor.setsockopt(zmq.RCVHWM, 0)
        self._monitor.connect(news)
        self._apart = settings.apart_bytes
        self._first: zmq.Frame | None = None
        self._ahead: tuple[bytes, list[Buffer], zmq.Frame | None] | None = None
        # Past pyzmq's checks for other kinds of sockets, which take as long as the call itself.
        self._send = functools.partial(zmq.backend.Socket.send, made)
        self._recv, self._get = made.recv, made.getsockopt
        self.fd = int(made.getsockopt(zmq.FD))
        self.monitor_fd = int(self._monitor.getsockopt(zmq.FD))

    def readable(self) -> bool:
        """Is there a message? Also takes in the news that the FD stands for."""
        return self._ahead is not None or bool(int(self._get(_EVENTS)) & _POLLIN)

    def receive(self) -> tuple[bytes, list[Buffer]] | None:
        """The routing id and the parts of the next message, or None. Parts are writable, but for the first."""
        if self._ahead is not None:
            (route, parts, self._first), self._ahead = self._ahead, None
            return route, parts
        recv = self._recv
        try:
            route = recv(_NOBLOCK)
        except zmq.Again:
            return None
        frame: zmq.Frame = recv(_NOBLOCK, copy=False)
        self._first = frame
        parts = [frame.bytes]
        while frame.more:
            frame = recv(_NOBLOCK, copy=False)
            view = frame.buffer
            # Small parts share a block of libzmq's and may be unaligned: a copy costs less than that.
            parts.append(view if len(view) >= self._apart else bytearray(view))
        return route, parts

    def descriptor(self) -> int:
        """File descriptor of the connection that the last message came by; -1 if that is unknown."""
        try:
            return int(self._first.get(zmq.SRCFD)) if self._first is not None else -1
        except (zmq.ZMQError, TypeError):
            return -1

    def begin(self, route: bytes) -> bool:
        """Begin a message; False when its pipe is full. Raises ConnectionError when there is no such
        connection (any more)."""
        try:
            self._send(route, _MORE)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            raise ConnectionError(str(error)) from None
        return True

    def finish(self, parts: list[Buffer]) -> list[tuple[Tracker, int]]:
        """The rest of the message. Large parts are not copied: a tracker and size for each of them."""
        if len(parts) == 1 and len(parts[0]) < self._apart:
            self._send(parts[0], _NOBLOCK)
            return []
        # What may fail comes before the first part is sent: see `abort`.
        prepared = [part if len(part) < self._apart else _make_frame(part) for part in parts]
        for part in prepared[:-1]:
            self._send(part, _MORE)
        self._send(prepared[-1], _NOBLOCK)
        frames = [part for part in prepared if isinstance(part, zmq.Frame)]
        return [(frame.tracker, len(frame)) for frame in frames if frame.tracker is not None]

    def abort(self) -> None:
        """End the message under way with an empty part, for which its receiver ends the link."""
        self._send(b"", _NOBLOCK)

    def event(self) -> tuple[int, int, str] | None:
        """The next event of the monitor: (kind, file descriptor, endpoint)."""
        try:
            head, endpoint = self._monitor.recv_multipart(_NOBLOCK)
        except zmq.Again:
            return None
        kind, value = struct.unpack("=hi", head)
        return _EVENT_KINDS.get(kind & 0xFFFF, -1), value, endpoint.decode("utf-8", "replace")

    def bind(self, address: Address) -> Address:
        """Raises `ConfigError`. Gives the address with the port that was found, and our key. ipc:// comes first:
        what tcp:// asks of its clients is asked of all that are bound after it."""
        if address.scheme == "ipc":
            _refuse_if_in_use(address)
            self._bind(address.endpoint)
            os.chmod(address.target, 0o600)
            return address
        self._guard(address)
        low, high = ports = self._settings.ports or (0, 0)
        if address.port or not any(ports):
            self._bind(address.endpoint if address.port else address.endpoint[:-1] + "*")
        else:
            some = random.sample(range(low, high + 1), high + 1 - low)
            if not any(self._bind_free(address._replace(port=port).endpoint) for port in some):
                text = f"cannot bind {address.target}: none of the {len(some)} ports"
                raise ConfigError(f"{text} {low} to {high} is free (all were tried)")
        bound = parse(str(self._socket.get_string(zmq.LAST_ENDPOINT)).rstrip("\0"))
        keys = self._settings.security
        return bound._replace(key=keys.public if keys is not None else b"")

    def _bind(self, endpoint: str) -> None:
        if not self._bind_free(endpoint):
            raise ConfigError(f"cannot bind {endpoint}: {os.strerror(errno.EADDRINUSE)}")

    def _bind_free(self, endpoint: str) -> bool:
        """False when somebody else has it."""
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise ConfigError(f"cannot bind {endpoint}: {error}") from None
        return True

    def _guard(self, address: Address) -> None:
        """Whom the next bind lets in."""
        version = 6 if ":" in address.target else 4
        self._socket.setsockopt(zmq.IPV6, int(version == 6))
        keys, everyone = self._settings.security, self._settings.accept_from
        if keys is not None:
            self._socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
            self._socket.setsockopt(zmq.CURVE_SERVER, 1)
            self._socket.setsockopt(zmq.ZAP_DOMAIN, b"job")
            # Without an Authenticator nobody gets in, where libzmq would let in everybody.
            self._socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        some = [source for source in everyone if (":" in source) == (version == 6)]
        if everyone and not some:  # no filter at all would let in everybody
            found = ", ".join(everyone)
            raise ConfigError(
                f"cannot bind {address.endpoint}: nobody could connect, of {found} none is IPv{version}"
            )
        for source in some:
            try:
                self._socket.setsockopt(zmq.TCP_ACCEPT_FILTER, source.partition("%")[0].encode())
            except zmq.ZMQError as error:
                raise ConfigError(f"accept_from has {source!r}, no IP address: {error}") from None

    def connect(self, address: Address, route: bytes, name: bytes) -> None:
        """`route`: what we call the connection; `name`: what the other side does. Both must be new."""
        made, keys = self._socket, self._settings.security
        made.setsockopt(zmq.ROUTING_ID, name)
        made.setsockopt(zmq.CONNECT_ROUTING_ID, route)
        made.setsockopt(zmq.IPV6, int(address.scheme == "tcp" and ":" in address.target))
        if address.key and keys is not None:
            made.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
            made.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
            made.setsockopt(zmq.CURVE_SERVERKEY, address.key)
        else:
            made.setsockopt(zmq.CURVE_SERVER, 0)  # what turns CURVE off again
        try:
            made.connect(address.endpoint)
        except zmq.ZMQError as error:
            raise ConnectionError(str(error)) from None

    def disconnect(self, endpoint: str, linger_s: float) -> None:
        """End all connections to `endpoint`; what was sent there has `linger_s` to be written."""
        self._socket.setsockopt(zmq.LINGER, int(linger_s * 1000))
        if self._ahead is None and (message := self.receive()) is not None:
            # To ask for events makes libzmq begin to read a message. If that is of this connection, it cannot go on
            # reading after the disconnect, and aborts the process (libzmq issue 3485).
            self._ahead = (*message, self._first)
        with contextlib.suppress(zmq.ZMQError):  # there was none
            self._socket.disconnect(endpoint)

    def close(self, linger_s: float) -> None:
        self._socket.disable_monitor()
        self._monitor.close(linger=0)
        self._socket.close(linger=int(linger_s * 1000))


def _make_frame(part: Buffer) -> zmq.Frame:
    """Return a frame that shows `part` and has a tracker, or else one with a copy.

    pyzmq starts a thread and a context for the first frame that is not copied, and libzmq aborts
    the process if it gets no descriptors for those.
    """
    try:
        if not zmq_collector.is_alive():
            limits.check_descriptors(_COLLECTOR_DESCRIPTORS)
        return zmq.Frame(part, track=True, copy=False)
    except (OSError, RuntimeError, zmq.ZMQError):
        return zmq.Frame(part, copy=True)


def _refuse_if_in_use(address: Address) -> None:
    """libzmq takes a path away from whoever listens there; we do not."""
    with plain_socket.socket(plain_socket.AF_UNIX, plain_socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(address.target)
        except (FileNotFoundError, ConnectionRefusedError):
            return  # nothing there, or left behind by a dead process
        except OSError as error:
            raise ConfigError(f"cannot bind {address}: {error}") from None
    raise ConfigError(f"cannot bind {address}: another process listens there")
