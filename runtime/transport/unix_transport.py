"""The local lane: links between the processes of one host, over unix sockets. A round trip by ZeroMQ has four hand-overs
between threads more.

A process that listens at "ipc:///path" has a socket at "/path.u" besides (mode 0600; processes of other users are
turned away). The dialler says HELLO (who it is, whom it wants, which traffic_class), and records follow at once: a path is that of one
start of one process. A BYE ends a link, and so does the end of the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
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
    TransportStatistics,
    copy_buffers,
)
from runtime.transport.failures import FailedLink, report_failure
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.unix_connection import Pipe
from runtime.transport.unix_link import UnixHub, UnixLink
from runtime.transport.unix_listener import Acceptor
from runtime.wire import frames

_BACKLOG = 1024
_LANES = {str(int(traffic_class)): traffic_class for traffic_class in TrafficClass}


class UnixTransport:
    """One process's access to the others of its host."""

    def __init__(
        self,
        peer: str,
        address: Address,
        pool: SharedMemoryPool | None = None,
        settings: SocketSettings | None = None,
    ) -> None:
        """`address`: one with a `derive_unix_path`. `pool`: for large buffers; it is closed here."""
        self.peer = peer
        self._address = address
        self._pool = pool
        self._settings = settings or SocketSettings()
        self._hub: UnixHub | None = None
        self._acceptor: Acceptor | None = None
        self._links: set[UnixLink] = set()
        self._by_peer: dict[tuple[str, TrafficClass], UnixLink] = {}
        self._gone = asyncio.Event()
        """Set whenever a link has ended."""
        self._closed = False

    async def start(self, receiver: Receiver) -> None:
        """Listen. Raises `ConfigError`."""
        settings = self._settings
        hub = self._hub = UnixHub(self.peer, settings, receiver, self._handshake, self._forget)
        if self._pool is not None:
            self._pool.watch(hub.loop)
        listen = functools.partial(_listen, self._address)
        listening = await asyncio.to_thread(listen)
        self._acceptor = Acceptor(listening, listen, functools.partial(self._meet, hub))

    def connect(
        self, peer: str, address: Address, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link | None:
        """A new outbound link, or the living one to that peer on that traffic_class. None when nobody is there now."""
        if self._closed:
            raise Closed(f"the transport of {self.peer} is closed")
        if self._hub is None:
            raise MisuseError(f"the transport of {self.peer} is not started")
        link = self._by_peer.get((peer, traffic_class))
        path = derive_unix_path(address)
        if path is None or (link is not None and not link.closing):
            return link
        link = UnixLink(self._hub, peer, traffic_class, outbound=True)
        try:
            pipe = self._attach(link, _connected(path))
        except OSError as error:
            if not limits.is_reached(error):
                return None
            # ZeroMQ would meet the same limit, and could not name it.
            return FailedLink(self.peer, peer, traffic_class, error, self._hub.lost)
        self._by_peer[peer, traffic_class] = link
        self._greet(link, pipe)
        return link

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        """See `base.Transport`."""
        return copy_buffers(buffers) if self._pool is None else self._pool.stage(buffers, broadcast)

    # making links

    def _greet(self, link: UnixLink, pipe: Pipe) -> None:
        """Connected: say who we are. Records may follow at once: the path is that of one start of one process."""
        if pipe.user() != os.geteuid():
            reason = f"the socket of {link.peer} belongs to another user ({pipe.user()})"
            link.expect(0, lambda: link.end(reason))
            return
        link.say(frames.HELLO, self.peer, link.peer, str(int(link.traffic_class)))
        link.set_up()

    def _attach(self, link: UnixLink, made: socket.socket) -> Pipe:
        """Give `link` its socket. Raises `OSError`, and closes the socket then."""
        try:
            pipe = Pipe(made, readable=link.readable, room=link.flush, broken=link.stop_sending)
        except OSError:
            made.close()
            raise
        link.pipe = pipe
        self._links.add(link)
        return pipe

    def _meet(self, hub: UnixHub, made: socket.socket) -> None:
        """Make a link of a connection that was accepted."""
        link = UnixLink(hub, "", TrafficClass.RPC, outbound=False)
        try:
            pipe = self._attach(link, made)
        except OSError as error:
            report_failure(self.peer, link, error)
            return
        if pipe.user() != os.geteuid():
            hub.reject(link, WireError("other user", f"uid {pipe.user()}"))
            return
        late = WireError("no hello", f"within {self._settings.connect_s:g} s")
        link.expect(self._settings.connect_s, functools.partial(hub.reject, link, late))

    def _handshake(self, link: UnixLink, batch: frames.RecordBatch) -> None:
        """A message about the link itself."""
        if not link.up:
            self._hello(link, batch)
        elif batch.kind == frames.BYE:
            link.end(frames.decode_texts(batch, 1)[0][:1000] or "closed by the peer")
        else:
            raise WireError("unexpected message", f"kind {batch.kind} on a link that is up")

    def _hello(self, link: UnixLink, batch: frames.RecordBatch) -> None:
        if batch.kind != frames.HELLO:
            raise WireError("no hello", f"kind {batch.kind} came first")
        peer, wanted, traffic_class = frames.decode_texts(batch, 3)
        if wanted != self.peer:
            raise WireError("wrong peer", f"{wanted} was wanted, this is {self.peer}")
        if traffic_class not in _LANES:
            raise WireError("malformed handshake", f"traffic_class {traffic_class!r}")
        link.peer, link.traffic_class = peer, _LANES[traffic_class]
        link.set_up()

    def _forget(self, link: UnixLink) -> None:
        self._links.discard(link)
        if self._by_peer.get((link.peer, link.traffic_class)) is link:
            del self._by_peer[link.peer, link.traffic_class]
        self._gone.set()

    # end

    async def close(self, linger: float = 1.0) -> None:
        """Flush for at most `linger` seconds, then end everything. Idempotent."""
        hub, closed, self._closed = self._hub, self._closed, True
        if closed or hub is None:
            return
        if self._acceptor is not None:
            self._acceptor.close()
            await asyncio.to_thread(_unlink, str(derive_unix_path(self._address)))
        hub.linger_s = linger
        for link in list(self._links):
            link.close()
        try:
            async with asyncio.timeout(linger):
                while self._links:
                    self._gone.clear()
                    await self._gone.wait()
        except TimeoutError:
            pass  # what is left of the links ends now, as was asked
        finally:
            for link in list(self._links):
                link.drop()
            if self._pool is not None:
                await asyncio.to_thread(self._pool.close)

    def statistics(self) -> TransportStatistics:
        if self._hub is None:
            return TransportStatistics(0, {})
        links = sum(link.outbound or link.up for link in self._links)
        return TransportStatistics(links, dict(self._hub.rejected), **self._hub.counts)


def _listen(address: Address) -> socket.socket:
    made, path = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM), str(derive_unix_path(address))
    try:
        made.setblocking(False)
        os.fchmod(made.fileno(), 0o600)  # of the file to be made
        try:
            made.bind(path)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            _remove_stale(address, path)
            made.bind(path)
        made.listen(_BACKLOG)
    except OSError as error:
        made.close()
        raise ConfigError(f"cannot bind {address}: {path}: {error}") from None
    except BaseException:
        made.close()
        raise
    return made


def _remove_stale(address: Address, path: str) -> None:
    try:
        _connected(path).close()
    except ConnectionRefusedError:
        os.unlink(path)  # left behind by a dead process
    else:
        raise ConfigError(f"cannot bind {address}: another process listens there")


def _connected(path: str) -> socket.socket:
    """Unix sockets connect at once. Raises OSError, BlockingIOError where too many wait to be accepted."""
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        made.connect(path)
    except BaseException:
        made.close()
        raise
    return made


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
