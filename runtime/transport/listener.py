"""A unix socket that hands out its connections as plain sockets, which can carry descriptors."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress

_RETRY_S = 0.5


class Listener:
    """`on_connection` gets each connection, non-blocking, on the loop, and must close it."""

    def __init__(self, path: str, on_connection: Callable[[socket.socket], None]) -> None:
        self._path = path
        self._on_connection = on_connection
        self._socket: socket.socket | None = None

    def open(self) -> None:
        """Begin to listen, in place of an earlier socket at that path. Raises `OSError`."""
        with suppress(FileNotFoundError):
            os.unlink(self._path)
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.setblocking(False)
        self._socket.bind(self._path)
        self._socket.listen(socket.SOMAXCONN)
        self._watch()

    def close(self) -> None:
        """Stop listening. Connections that were handed out stay open."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def _watch(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().add_reader(self._socket, self._accept, self._socket)

    def _accept(self, listening: socket.socket) -> None:
        try:
            connection, _ = listening.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        except OSError:
            # With too many open files the connection stays queued, and the loop would spin.
            loop = asyncio.get_running_loop()
            loop.remove_reader(listening)
            loop.call_later(_RETRY_S, self._watch)
            return
        connection.setblocking(False)
        self._on_connection(connection)


async def wait_until_readable(connection: socket.socket) -> None:
    """Return when something has arrived or the peer has closed, without reading it."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)
