"""Links over ZeroMQ: the one module that knows zmq.

`RouterSocket` is one ROUTER socket with its monitor, as plain calls that never block. What is said over it and
when is decided in `transport.router`; `ZmqTransport` puts the two together. `zmq.asyncio` is not used: it costs
ten times what the socket itself does. The context is made by `start`, so a process that only forks others never has one.

tcp:// is encrypted by CURVE, and `Authenticator` lets in nobody but clients whose keys are known; ipc:// needs neither,
its files are in a folder of the user's own. libzmq copies a socket's options when it binds or connects, so one socket
does both. What that keeps out, and what it does not, is said in `docs/security.md`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections.abc import Sequence
from typing import Any

import zmq
from zmq.utils import z85

from runtime.errors import Closed, ConfigError, MisuseError
from runtime.transport.address import Address, choose_nearest, format_all, parse_all
from runtime.transport.base import (
    Buffer,
    Link,
    Receiver,
    TrafficClass,
    TransportStatistics,
    copy_buffers,
)
from runtime.transport.failures import FailedLink
from runtime.transport.security import Security
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.zmq_engine import Hub
from runtime.transport.zmq_router import BoundRouter, DiallingRouter
from runtime.transport.zmq_socket import RouterSocket

# Plain ints: the operators of zmq's flag enums cost more than the calls that they are for.
_NOBLOCK, _MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
_PEER_ID_BYTES = 200
_BLOCK_BYTES = 31 * 1024 * 1024
"""glibc learns from blocks of up to 32 MiB. The pages of this one are never touched."""
_ZAP_TURN, _ZAP_PAUSE_S = 20, 0.01
"""So many handshakes are let through at once, and the pause after them: at most 2,000 a second."""


def generate_keys() -> Security:
    """New keys for a job. Only who has them gets in."""
    public, secret = (z85.decode(key) for key in zmq.curve_keypair())
    return Security(public, secret, frozenset([public]))


class Authenticator:
    """Answers libzmq, for all sockets of a context, whether the owner of a key may connect (ZAP, ZeroMQ RFC 27).

    Who may not is told so and disconnected, counted and logged; nothing that it sends gets this far. Must be there
    before the first socket."""

    def __init__(self, context: zmq.Context[Any], security: Security, hub: Hub) -> None:
        self._socket = context.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind("inproc://zeromq.zap.01")
        self._security = security
        self._hub = hub
        self._loop = asyncio.get_running_loop()
        self._again: asyncio.TimerHandle | None = None
        self._listen()

    def _listen(self) -> None:
        self._loop.add_reader(int(self._socket.getsockopt(zmq.FD)), self._answer)
        self._answer()

    def _answer(self) -> None:
        for _ in range(_ZAP_TURN):
            try:
                request = self._socket.recv_multipart(_NOBLOCK)
            except zmq.Again:
                return
            _, number, _, source, _, mechanism, *credentials = request
            admitted = self._security.admits(mechanism, credentials[0] if credentials else b"")
            if not admitted:
                self._hub.refuse(source.decode())
            # 300 would say nothing, but leave the connection open until the time for handshakes is over.
            status = b"200" if admitted else b"400"
            self._socket.send_multipart([b"1.0", number, status, b"", b"", b""])
        self._stop()
        self._again = self._loop.call_later(_ZAP_PAUSE_S, self._listen)

    def _stop(self) -> None:
        self._loop.remove_reader(int(self._socket.getsockopt(zmq.FD)))
        if self._again is not None:
            self._again.cancel()

    def close(self) -> None:
        self._stop()
        self._socket.close()


class ZmqTransport:
    """One process's access to the network by ZeroMQ. Implements `base.Transport`."""

    def __init__(
        self,
        peer: str,
        address: str,
        settings: SocketSettings | None = None,
        pool: SharedMemoryPool | None = None,
    ) -> None:
        """`address`: ipc:// (the file is made, mode 0600, and removed) or tcp:// (port 0: any), or several. Raises
        `ConfigError` for tcp:// without keys.

        `pool` takes the buffers that the receiver passes on.
        """
        size = len(peer.encode("utf-8", "replace"))
        if not 0 < size <= _PEER_ID_BYTES:
            raise MisuseError(f"a peer id has 1 to {_PEER_ID_BYTES} bytes, {peer!r} has {size}")
        self._settings = settings or SocketSettings()
        self._bound = sorted(parse_all(address), key=lambda one: one.scheme != "ipc")
        for one in self._bound:
            if one.scheme not in ("ipc", "tcp"):
                raise ConfigError(f"sockets have ipc:// and tcp:// addresses, not {one}")
            self._check_keys(one, one.scheme == "tcp" and self._settings.security is not None)
        first = self._bound[0]
        self._folder = os.path.dirname(first.target) if first.scheme == "ipc" else None
        self._pool = pool
        self.peer = peer
        self.address = address
        self._context: zmq.Context[Any] | None = None
        self._hub: Hub | None = None
        self._listener: BoundRouter | None = None
        self._diallers: dict[TrafficClass, DiallingRouter] = {}
        self._authenticator: Authenticator | None = None
        self._closed = False

    async def start(self, receiver: Receiver) -> None:
        if self._closed or self._hub is not None:
            raise MisuseError(f"the transport of {self.peer} was started before")
        hub = self._hub = Hub(self.peer, self._settings, receiver, self._pool)
        _keep_freed_memory()
        context = self._context = zmq.Context(io_threads=1)  # `BoundRouter` relies on its order
        if self._settings.security is not None:
            self._authenticator = Authenticator(context, self._settings.security, hub)
        bound = RouterSocket(context, self._settings)
        self._listener = BoundRouter(hub, bound)
        wanted, self._bound = self._bound, []
        try:
            for one in wanted:
                self._bound.append(await asyncio.to_thread(bound.bind, one))  # touches the disk
        except BaseException:
            self._closed = True
            await self._end(0.0)
            raise
        self.address = format_all(self._bound)
        self._listener.start()

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> Link:
        if self._closed:
            raise Closed(f"the transport of {self.peer} is closed")
        if self._listener is None:
            raise MisuseError(f"the transport of {self.peer} is not started")
        way = self.way_to(address)
        self._check_keys(way, bool(way.key))
        return self._dial(peer, way, traffic_class)

    def way_to(self, address: str) -> Address:
        """Which of a peer's addresses we take."""
        return choose_nearest(parse_all(address), self._folder)

    def _check_keys(self, address: Address, encrypted: bool) -> None:
        """Raises `ConfigError` where something would go unencrypted, or we could not decrypt it."""
        keys = self._settings.security
        if encrypted and keys is None:
            raise ConfigError(f"{address.endpoint} is encrypted, and this process has no keys")
        if address.scheme == "tcp" and not encrypted and (keys or not self._settings.insecure):
            who = "this address has no key" if keys else "this process has no keys"
            raise ConfigError(f"{address.endpoint} is not encrypted: {who}")

    def _dial(self, peer: str, endpoint: Address, traffic_class: TrafficClass) -> Link:
        dialler = self._diallers.get(traffic_class)
        if dialler is None:
            assert self._context is not None
            assert self._hub is not None
            try:
                socket = RouterSocket(self._context, self._settings)
            except (OSError, zmq.ZMQError) as error:
                return FailedLink(self.peer, peer, traffic_class, error, self._hub.lost)
            dialler = self._diallers[traffic_class] = DiallingRouter(
                self._hub, socket, traffic_class
            )
            dialler.start()
        return dialler.link_to(peer) or dialler.dial(peer, endpoint)

    def stage(self, buffers: Sequence[Buffer], broadcast: bool = False) -> Sequence[Buffer]:
        return copy_buffers(buffers)

    async def close(self, linger: float = 1.0) -> None:
        if self._closed or self._hub is None:
            self._closed = True
            return
        self._closed = True
        loop = asyncio.get_running_loop()
        deadline = loop.time() + linger
        try:
            for router in self._routers():
                router.linger_s = linger
                for link in router.living():
                    link.close()
            async with asyncio.timeout_at(deadline):
                while any(router.living() for router in self._routers()):
                    self._hub.gone.clear()
                    await self._hub.gone.wait()
        except TimeoutError:
            pass  # what is left of the links ends now, as was asked
        finally:
            await self._end(max(0.0, deadline - loop.time()))

    async def _end(self, linger_s: float) -> None:
        for router in self._routers():
            router.stop(linger_s)
        if self._authenticator is not None:
            self._authenticator.close()
        self._listener = None
        self._diallers.clear()
        context, self._context = self._context, None
        if context is not None:
            paths = [one.target for one in self._bound if one.scheme == "ipc"]
            await asyncio.to_thread(_terminate, context, paths)

    def _routers(self) -> list[BoundRouter | DiallingRouter]:
        return [*([self._listener] if self._listener else []), *self._diallers.values()]

    def statistics(self) -> TransportStatistics:
        if self._hub is None:
            return TransportStatistics(0, {})
        links = sum(len(router.living()) for router in self._routers())
        return TransportStatistics(links, dict(self._hub.rejected), **self._hub.counts)


@functools.cache
def _keep_freed_memory() -> None:
    """Teach glibc to keep freed blocks, whose page faults cost more than all the rest of receiving.

    glibc gives a large block back to the kernel when it is freed, unless a larger one has been freed
    before. That holds for the whole process, and must be done only once: a second block would come
    from the heap of its thread, be filled with zeros, and stay.
    """
    bytes(_BLOCK_BYTES)


def _terminate(context: zmq.Context[Any], paths: list[str]) -> None:
    """Waits until what was sent is written, at most the linger time of the sockets."""
    context.term()
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
