"""A connected unix socket: writes what the kernel takes and keeps the rest, receives, passes file descriptors.

asyncio's own transports would copy what is kept, and receive without the descriptors that come along; so the
socket is driven here.
"""

from __future__ import annotations

import array
import asyncio
import errno
import os
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from runtime.errors import WireError
from runtime.transport.base import Buffer

MAX_DESCRIPTORS = 64
"""Of one message."""

_TURN_WRITES = 64
_PIECES = 64
_RETRIES = 20
_RETRY_S = 0.05
"""A kernel that has no memory for a write is asked again so often, after such a pause."""
_ANCILLARY = socket.CMSG_SPACE(4 * MAX_DESCRIPTORS)
# Plain ints: the operators of flag enums cost more than the call.
_CLOEXEC, _TRUNCATED = int(socket.MSG_CMSG_CLOEXEC), int(socket.MSG_CTRUNC)
_CREDENTIALS = struct.Struct("3i")


class _Loan(NamedTuple):
    """The descriptors of the first message in the backlog, until its first byte has left."""

    descriptors: Sequence[int]
    chunk_count: int
    encode_without: Callable[[], Sequence[Buffer]]


class Pipe:
    """Both directions of one connection. Owns the socket and the descriptors that have arrived."""

    def __init__(
        self,
        made: socket.socket,
        *,
        readable: Callable[[], object],
        room: Callable[[], None],
        broken: Callable[[Exception], None],
    ) -> None:
        """Call `room` when everything has left, and `broken` when nothing can leave any more.

        Something may still come in after that. Raises `OSError`.
        """
        made.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._socket = made
        self._send = made.send
        self._receive = made.recvmsg_into
        self._room = room
        self._broken = broken
        self._backlog: deque[memoryview] = deque()
        self._loan: _Loan | None = None
        self._arrived: deque[int] = deque()
        self._writes = False
        self._is_mute = False
        self._is_mid_message = False
        """Whether a message may have left in part."""
        self._retries = 0
        self._retry: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()
        """Held from a write until `unsent` says what is left of it."""
        self.unsent = 0
        """Bytes that the kernel has not taken yet."""
        self._loop.add_reader(made.fileno(), readable)

    def user(self) -> int:
        """Who runs the process at the other end."""
        size = _CREDENTIALS.size
        found = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
        return int(_CREDENTIALS.unpack(found)[1])

    # writing

    def write(self, data: bytes) -> None:
        """Write one small message."""
        if self.unsent or self._is_mute or not self._lock.acquire(False):  # or a thread writes now
            self.put([data])
            return
        try:
            try:
                sent = self._send(data)
            except OSError:  # `_drain` tries again, and deals with the error if it stays
                sent = 0
            if sent < len(data):  # seen by `write_now` before it may write
                self._is_mid_message = sent > 0
                self._keep(memoryview(data)[sent:])
                self._await_room()
        finally:
            self._lock.release()

    def write_now(self, data: bytes) -> bool:
        """From any thread: write one small message if it can leave at once. Unix sockets take such whole or not at all."""
        with self._lock:
            if self.unsent or self._is_mute:
                return False
            try:
                self._send(data)
            except OSError:
                return False
            return True

    def put(self, chunks: Iterable[Buffer]) -> None:
        """Write one message."""
        if self._is_mute:
            return
        idle = not self.unsent
        for chunk in chunks:
            self._keep(memoryview(chunk).cast("B"))
        if idle and self._drain():
            self._await_room()

    def lend(
        self,
        chunks: Sequence[Buffer],
        descriptors: Sequence[int],
        encode_without: Callable[[], Sequence[Buffer]],
    ) -> None:
        """Write one message with `descriptors`, which must stay open until it has left.

        Nothing may be `unsent`. If the kernel refuses the descriptors, the message that
        `encode_without` returns is written instead.
        """
        assert not self.unsent
        self._loan = _Loan(descriptors, len(chunks), encode_without)
        self.put(chunks)

    def _send_with(self, chunks: Sequence[Buffer], descriptors: Sequence[int]) -> int:
        passed = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors)
        return self._socket.sendmsg(chunks, [passed] if descriptors else [])

    def _keep(self, view: memoryview) -> None:
        self._backlog.append(view)
        self.unsent += len(view)

    def _drain(self) -> bool:
        """Write as much as the kernel takes, within bounds. Return whether something is left."""
        backlog = self._backlog
        for _ in range(_TURN_WRITES):
            if not backlog:
                return False
            views = list(islice(backlog, _PIECES))
            descriptors = self._loan.descriptors if self._loan else ()
            if not self._lock.acquire(False):  # a thread writes now
                return True
            try:
                try:
                    sent = self._send_with(views, descriptors)
                finally:
                    self._lock.release()
            except (BlockingIOError, InterruptedError):
                return True
            except OSError as error:
                self._recover(error)
                return bool(backlog)
            self._loan = None
            self._retries = 0
            self.unsent -= sent
            while backlog and sent >= len(backlog[0]):
                sent -= len(backlog.popleft())
            if sent:
                backlog[0] = backlog[0][sent:]
            self._is_mid_message = bool(backlog)
        return bool(backlog)

    def _recover(self, error: OSError) -> None:
        """Find another way after a write has failed, or give up."""
        if self._loan is not None and not isinstance(error, ConnectionError):
            # A user who is not root may have only `ulimit -n` descriptors on their way, over all
            # processes (ETOOMANYREFS). To wait would tie this link to whoever does not read them.
            self._replace_loan(self._loan)
        elif error.errno in (errno.ENOBUFS, errno.ENOMEM) and self._retries < _RETRIES:
            self._retries += 1
            self._stop_writing()
            self._retry = self._loop.call_later(_RETRY_S, self._end_pause)
        else:
            self.mute()
            self._broken(error)

    def _replace_loan(self, loan: _Loan) -> None:
        views = [memoryview(chunk).cast("B") for chunk in loan.encode_without()]
        replaced = [self._backlog.popleft() for _ in range(loan.chunk_count)]
        self._backlog.extendleft(reversed(views))
        self.unsent += sum(map(len, views)) - sum(map(len, replaced))
        self._loan = None

    def _end_pause(self) -> None:
        self._retry = None
        self._writable()

    def _await_room(self) -> None:
        if not self._writes and self._retry is None:
            self._loop.add_writer(self._socket.fileno(), self._writable)
            self._writes = True

    def _stop_writing(self) -> None:
        if self._writes:
            self._writes = False
            self._loop.remove_writer(self._socket.fileno())

    def _writable(self) -> None:
        try:
            if self._drain():
                self._await_room()
                return
        except Exception as error:  # noqa: BLE001 - the link ends
            self.mute()
            self._broken(error)
        self._stop_writing()
        self._room()

    def write_last(self, data: bytes) -> None:
        """Try to write one small message after `mute`, unless that has cut another one off."""
        if not self._is_mid_message:
            with suppress(OSError):
                self._send(data)

    def mute(self) -> None:
        """Drop what has not left, and all that is written from now on."""
        self._is_mute = True
        self._backlog.clear()
        self._loan = None
        self.unsent = 0
        self._stop_writing()
        if self._retry is not None:
            self._retry.cancel()

    # receiving

    def receive(self, room: memoryview) -> int:
        """How much came; 0: that was all of it. Raises OSError (BlockingIOError: nothing now) and `WireError`."""
        count, ancillary, flags, _ = self._receive([room], _ANCILLARY, _CLOEXEC)
        if ancillary or flags & _TRUNCATED:
            for _, _, data in ancillary:
                self._arrived.extend(array.array("i", data[: len(data) - len(data) % 4]))
            if flags & _TRUNCATED:
                # The kernel drops the descriptors for which this process has no room.
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            if len(self._arrived) > 2 * MAX_DESCRIPTORS:
                raise WireError("descriptors", f"more than {MAX_DESCRIPTORS} at once")
        return int(count)

    def descriptors(self, count: int) -> Iterator[int]:
        """The oldest `count` that came: each is the caller's once it has it. Raises `WireError` when there are fewer."""
        if count > len(self._arrived):
            raise WireError("descriptors", f"{count} announced, {len(self._arrived)} came")
        for _ in range(count):
            yield self._arrived.popleft()

    # ends

    def close(self) -> None:
        self._loop.remove_reader(self._socket.fileno())
        self.mute()
        while self._arrived:
            os.close(self._arrived.pop())
        self._close_socket()

    def _close_socket(self) -> None:
        if self._lock.acquire(False):
            self._socket.close()
            self._lock.release()
        else:  # a thread writes now
            self._loop.call_soon(self._close_socket)
