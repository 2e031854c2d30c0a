"""Carry ordered frames, with back-pressure, over the pipe between the launcher and an agent.

A frame has a header of five bytes (kind and length), a body, and a line feed. The line feed is for
`srun`, which forwards a program's output up to its last line feed and holds back the rest.

The job's assignment and commands go down to the agent. Events and the workers' console output come
up. `agent/messages.py` declares the commands and events. To both sides, the end of input means
that the other side is gone. The same frames travel over ssh, so the launcher never unpickles what
comes up. The admin endpoint uses them as well.

Output has a window of its own, so that events never queue behind a console that is not being read.
"""

from __future__ import annotations

import asyncio
import os
import struct
import weakref
from contextlib import suppress
from enum import IntEnum
from typing import Any, NamedTuple, overload

import msgpack

from runtime.base import messages
from runtime.base.concurrency.aio import wait_at_most
from runtime.errors import WireError

LIMIT = 256 * 1024 * 1024
"""The longest body, in bytes. A worker's line has at most 16 MiB, and a plan is far smaller."""
OUTPUT_WINDOW_BYTES = 2 * 1024 * 1024
"""How far an agent's output may be ahead of the launcher's console before its workers wait."""

_FRAME_HEADER = struct.Struct("!BI")
_READ_BUFFER_BYTES = 1024 * 1024
_WRITE_BUFFER_BYTES = 4 * 1024 * 1024
_UNICODE_ERROR_HANDLER = "surrogatepass"
"""Messages carry users' file names and error texts, which need not be valid UTF-8."""


class FrameKind(IntEnum):
    """The type of a frame's body."""

    JOB = 1  # down: a pickled `Assignment`
    COMMAND = 2  # down: a message in msgpack
    EVENT = 3  # up: a message in msgpack
    STDOUT = 4  # up: whole lines that a worker has printed, as `pack_output` makes them
    STDERR = 5  # up: the same for standard error


class Frame(NamedTuple):
    """One message that has arrived on a `Channel`: its kind and its undecoded body."""

    kind: FrameKind
    body: bytes

    def unpack(self) -> dict[str, Any]:
        """Return the body of a command or event as a dict. Raise `WireError` if it is none."""
        try:
            value = msgpack.unpackb(
                self.body, strict_map_key=False, unicode_errors=_UNICODE_ERROR_HANDLER
            )
        except (ValueError, msgpack.exceptions.UnpackException) as error:
            raise WireError(f"a {self.kind.name} frame is not msgpack: {error}") from error
        if not isinstance(value, dict):
            raise WireError(f"a {self.kind.name} frame holds {type(value).__name__}, not a mapping")
        return value

    @overload
    def decode[T](self, expected: type[T]) -> T: ...
    @overload
    def decode(self, expected: object) -> Any: ...
    def decode(self, expected: object) -> Any:
        """Return the body as `expected`, a message class or a union. Raise `WireError` if not."""
        return messages.decode(self.unpack(), expected)


def pack_output(worker: str, prefix_size: int, lines: bytes) -> bytes:
    """Return the body of a frame with a worker's lines, whose prefixes have `prefix_size` bytes."""
    return f"{prefix_size} {worker}\n".encode(errors="backslashreplace") + lines


def unpack_output(body: bytes) -> tuple[str, int, bytes]:
    """Return the arguments of `pack_output`. Raise `WireError` if it has not made `body`."""
    header, _, lines = body.partition(b"\n")
    prefix_size, _, worker = header.partition(b" ")
    if not prefix_size.isdigit():
        raise WireError("a frame of output does not say whose it is")
    return worker.decode(errors="replace"), int(prefix_size), lines


def pack_message(message: messages.Payload | dict[str, Any]) -> bytes:
    """Return the body of a command or event frame."""
    body: bytes = msgpack.packb(messages.encode(message), unicode_errors=_UNICODE_ERROR_HANDLER)
    return body


def pack(kind: FrameKind, body: bytes) -> bytes:
    """Return the bytes of one frame."""
    return _FRAME_HEADER.pack(kind, len(body)) + body + b"\n"


def unpack_head(header: bytes) -> tuple[FrameKind, int]:
    """Return a frame's kind and the length of its body. Raise `WireError` for a foreign header."""
    number, length = _FRAME_HEADER.unpack(header)
    try:
        kind = FrameKind(number)
    except ValueError:
        raise WireError(f"unknown frame kind {number} on the launcher's pipe") from None
    if length > LIMIT:
        raise WireError(f"a frame of {length} bytes on the launcher's pipe; at most {LIMIT}")
    return kind, length


class Channel:
    """One end of a connection that carries frames. It belongs to one event loop."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        read_transport: asyncio.BaseTransport,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._reader = reader
        self._read_transport = read_transport
        self._writer = writer
        _open_channels.add(self)

    @classmethod
    async def open(cls, read_fd: int, write_fd: int) -> Channel:
        """Make a channel that owns both descriptors. They must be pipes or sockets."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=_READ_BUFFER_BYTES)
        read_transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(read_fd, "rb", 0)
        )
        # The write pipe needs a stream protocol too. Give that protocol a reader that stays unused.
        unused_reader = asyncio.StreamReader()
        write_transport, protocol = await loop.connect_write_pipe(
            lambda: asyncio.StreamReaderProtocol(unused_reader), os.fdopen(write_fd, "wb", 0)
        )
        write_transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        writer = asyncio.StreamWriter(write_transport, protocol, unused_reader, loop)
        return cls(reader, read_transport, writer)

    def send(self, kind: FrameKind, body: bytes) -> None:
        """Queue a frame. Drop it if the other side is gone, which `receive` reports."""
        if not self._writer.is_closing():
            self._writer.write(pack(kind, body))

    def send_message(self, kind: FrameKind, message: messages.Payload | dict[str, Any]) -> None:
        """Queue a command or an event."""
        self.send(kind, pack_message(message))

    def has_backlog(self) -> bool:
        """Return whether queued frames are waiting for the other side to read."""
        return self._writer.transport.get_write_buffer_size() > 0

    async def drain(self) -> None:
        """Wait until the write buffer has room, or the other side is gone."""
        with suppress(ConnectionError):
            await self._writer.drain()

    async def flush(self, stall_timeout_s: float | None) -> None:
        """Wait until the other side has read all queued frames, or is gone.

        Give up if it reads nothing for `stall_timeout_s`.
        """
        transport = self._writer.transport
        transport.set_write_buffer_limits(high=0)
        while queued_bytes := transport.get_write_buffer_size():
            await wait_at_most(stall_timeout_s, self.drain())
            if transport.get_write_buffer_size() >= queued_bytes:
                return

    async def receive(self) -> Frame | None:
        """Return the next frame, or None once the other side has ended in any way."""
        try:
            header = await self._reader.readexactly(_FRAME_HEADER.size)
            kind, length = unpack_head(header)
            body_with_line_feed = await self._reader.readexactly(length + 1)
        except (asyncio.IncompleteReadError, ConnectionError):
            return None
        return Frame(kind, body_with_line_feed[:-1])

    async def read_line(self) -> bytes:
        """Return the next line of the text before the first frame, or b"" at the end of input.

        Raise `WireError` if the line is longer than the read buffer.
        """
        try:
            return await self._reader.readline()
        except ValueError:
            raise WireError("a line without an end before the first frame") from None

    async def close(self, timeout: float = 1.0) -> None:
        """Flush for at most `timeout` seconds, then close both directions. This is idempotent."""
        self._writer.close()  # It takes effect once the buffer is empty.
        try:
            async with asyncio.timeout(timeout):
                await self._writer.wait_closed()
        except TimeoutError:
            self._writer.transport.abort()
        except OSError:  # The other side was gone first.
            pass
        self._read_transport.close()
        await asyncio.sleep(0)  # This lets the transports close their descriptors.


_open_channels = weakref.WeakSet[Channel]()


def _disconnect_after_fork() -> None:
    """Replace the descriptors of all channels with /dev/null in a forked child.

    The end of a channel tells the other side that this process has died. A forked child, such as a
    DataLoader's worker, must not hide that by keeping the channel open.
    """
    for channel in _open_channels:
        for transport in (channel._read_transport, channel._writer.transport):
            if transport.is_closing():
                continue
            file = transport.get_extra_info("pipe") or transport.get_extra_info("socket")
            with open(os.devnull, "r+b") as null:
                os.dup2(null.fileno(), file.fileno(), inheritable=False)
    _open_channels.clear()


os.register_at_fork(after_in_child=_disconnect_after_fork)
