"""A connected unix socket: writes what the kernel takes and keeps the rest, receives, passes file descriptors.

asyncio's own transports would copy what is kept, and receive without the descriptors that come along; so the
socket is driven here.
"""

from __future__ import annotations

import array
import asyncio
import os
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from runtime.errors import WireError
from runtime.transport.base import Buffer

MAX_DESCRIPTORS = 64
"""Of one message."""

_TURN_WRITES = 64
_PIECES = 64
_ANCILLARY = socket.CMSG_SPACE(4 * MAX_DESCRIPTORS)
# Plain ints: the operators of flag enums cost more than the call.
_CLOEXEC, _TRUNCATED = int(socket.MSG_CMSG_CLOEXEC), int(socket.MSG_CTRUNC)
_CREDENTIALS = struct.Struct("3i")


class Pipe:
    """Both directions of one connection. Owns the socket and the descriptors that have arrived."""

    def __init__(
        self,
        made: socket.socket,
        *,
        readable: Callable[[], object],
        room: Callable[[], None],
        broken: Callable[[], None],
    ) -> None:
        """`room`: everything has left; `broken`: nothing leaves any more, though something may still come in."""
        made.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._socket = made
        self._send, self._receive = made.send, made.recvmsg_into
        self._room, self._broken = room, broken
        self._backlog: deque[tuple[memoryview, Sequence[int]]] = deque()
        self._arrived: deque[int] = deque()
        self._writes = self._closed = False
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

    def write(self, data: bytes, descriptors: Sequence[int] = ()) -> None:
        """One small message; see `put`."""
        if self.unsent or not self._lock.acquire(False):  # or a thread writes now
            self.put([data], descriptors)
            return
        try:
            sent = self._send_with([data], descriptors) if descriptors else self._send(data)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError:
            sent = len(data)
            self._break()
        if sent < len(data):  # seen by `write_now` before it may write
            self._keep(memoryview(data)[sent:], () if sent else descriptors)
            self._await_room()
        self._lock.release()

    def write_now(self, data: bytes) -> bool:
        """From any thread: write one small message if it can leave at once. Unix sockets take such whole or not at all."""
        with self._lock:
            if self.unsent or self._closed:
                return False
            try:
                self._send(data)
            except OSError:
                return False
            return True

    def put(self, chunks: Iterable[Buffer], descriptors: Sequence[int] = ()) -> None:
        """One message; `descriptors` stay open until it has left."""
        idle = not self.unsent
        for chunk in chunks:
            self._keep(memoryview(chunk).cast("B"), descriptors)
            descriptors = ()
        if idle and self._drain():
            self._await_room()

    def _send_with(self, chunks: Sequence[Buffer], descriptors: Sequence[int]) -> int:
        passed = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors)
        return self._socket.sendmsg(chunks, [passed] if descriptors else [])

    def _keep(self, view: memoryview, descriptors: Sequence[int]) -> None:
        self._backlog.append((view, descriptors))
        self.unsent += len(view)

    def _drain(self) -> bool:
        """Write as much as the kernel takes, within bounds. True when something is left."""
        backlog = self._backlog
        for _ in range(_TURN_WRITES):
            if not backlog:
                return False
            descriptors = backlog[0][1]
            views = [backlog[0][0]]
            for view, others in islice(backlog, 1, _PIECES):
                if others:
                    break
                views.append(view)
            if not self._lock.acquire(False):  # a thread writes now
                return True
            try:
                sent = self._send_with(views, descriptors)
            except (BlockingIOError, InterruptedError):
                return True
            except OSError:
                self._break()
                return False
            finally:
                self._lock.release()
            self.unsent -= sent
            while backlog and sent >= len(backlog[0][0]):
                sent -= len(backlog.popleft()[0])
            if backlog:
                backlog[0] = (backlog[0][0][sent:], backlog[0][1] if not sent else ())
        return bool(backlog)

    def _await_room(self) -> None:
        if not self._writes:
            self._writes = True
            self._loop.add_writer(self._socket.fileno(), self._writable)

    def _stop_writing(self) -> None:
        if self._writes:
            self._writes = False
            self._loop.remove_writer(self._socket.fileno())

    def _writable(self) -> None:
        if not self._drain():
            self._stop_writing()
            self._room()

    def _break(self) -> None:
        self._drop_backlog()
        self._stop_writing()
        self._broken()

    # receiving

    def receive(self, room: memoryview) -> int:
        """How much came; 0: that was all of it. Raises OSError (BlockingIOError: nothing now) and `WireError`."""
        count, ancillary, flags, _ = self._receive([room], _ANCILLARY, _CLOEXEC)
        if ancillary or flags & _TRUNCATED:
            for _, _, data in ancillary:
                self._arrived.extend(array.array("i", data[: len(data) - len(data) % 4]))
            if flags & _TRUNCATED:
                raise WireError("descriptors", "this process has none left (see `ulimit -n`)")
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
        self._stop_writing()
        self._drop_backlog()
        while self._arrived:
            os.close(self._arrived.pop())
        self._closed = True
        self._close_socket()

    def _close_socket(self) -> None:
        if self._lock.acquire(False):
            self._socket.close()
            self._lock.release()
        else:  # a thread writes now
            self._loop.call_soon(self._close_socket)

    def _drop_backlog(self) -> None:
        self._backlog.clear()
        self.unsent = 0
