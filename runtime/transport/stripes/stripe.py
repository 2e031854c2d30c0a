"""Runs one stripe: a TCP connection, and the thread that encrypts or decrypts its pieces.

The two ends of a new connection share a secret, which the link has carried. The dialler sends its
first half, and the listener answers with the second. From then on only pieces travel, each as its
ciphertext and its tag. Each transfer has a new key, and the number of a piece is its nonce. So no
key meets a nonce twice, and a piece that is changed, repeated or moved fails its check.

The socket releases the interpreter's lock for each piece, and so does `cryptography` 50 or newer.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import hmac
import os
import socket
import sys
import termios
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, NamedTuple

from runtime.base import limits
from runtime.base.concurrency.threads import start_daemon
from runtime.errors import WireError
from runtime.transport.settings import KEEPALIVE_S, SocketSettings
from runtime.transport.stripes.scratch import TAG_BYTES, ScratchPool
from runtime.transport.transfers import BufferTransfer, Piece

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

GREETING_BYTES = 16
"""The size of each half of a stripe's secret."""

_NICENESS = 6
"""On busy cores, four such threads get the time of one ordinary thread, and small calls pass."""
_NONCE_BYTES = 12


class StripeShare(NamedTuple):
    """The numbered pieces of a transfer that one stripe carries, and the transfer's key."""

    transfer: BufferTransfer
    pieces: Iterable[tuple[int, Piece]]
    key: bytes


class Stripe:
    """One connection of a set. It owns `connection`, even if the constructor raises `OSError`.

    Its methods queue work for its thread, and all callbacks run on the event loop. The first
    error goes to `on_error`, and later work is dropped. The thread lasts until `finish` or `abort`.
    """

    def __init__(
        self,
        connection: socket.socket,
        settings: SocketSettings,
        scratch_pool: ScratchPool,
        on_error: Callable[[Exception], None],
    ) -> None:
        self.sent_bytes = 0
        """The size of the pieces that the kernel has taken."""
        self._connection = connection
        self._settings = settings
        self._scratch_pool = scratch_pool
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._closing_lock = threading.Lock()
        """Keeps the loop from using a descriptor that the thread closes, and another reuses."""
        self._is_broken = False
        try:
            # Give up the stripe if descriptors are scarce. Stripes only add speed, and must not
            # take descriptors that the job needs.
            if connection.fileno() >= limits.read_descriptor_budget():
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            start_daemon("runtime-stripe", self._run)
        except (OSError, limits.ThreadLimitError) as error:
            connection.close()
            raise OSError(limits.explain(error)) from None

    def dial(self, host: str, port: int, secret: bytes, on_up: Callable[[], None]) -> None:
        """Connect to the listener, and call `on_up` once that has shown to know `secret`."""
        self._work.put(partial(self._dial, host, port, secret, on_up))

    def answer(self, secret: bytes, on_up: Callable[[], None]) -> None:
        """Answer a dialler that has shown to know `secret`, and call `on_up`."""
        self._work.put(partial(self._answer, secret, on_up))

    def send(self, share: StripeShare) -> None:
        """Encrypt and send the pieces of `share`."""
        self._work.put(partial(self._send, share))

    def receive(self, share: StripeShare, on_received: Callable[[], None]) -> None:
        """Receive the pieces of `share`, and call `on_received` if all are genuine."""
        self._work.put(partial(self._receive, share, on_received))

    def count_unconfirmed_bytes(self) -> int:
        """Count the bytes that the kernel has taken, and that the other host has not confirmed."""
        with self._closing_lock, suppress(OSError, ValueError):  # The connection may be closed.
            count = fcntl.ioctl(self._connection, termios.TIOCOUTQ, bytes(4))
            return int.from_bytes(count, sys.byteorder)
        return 0

    def stop_waiting(self) -> None:
        """Receive only what has reached this host. Waiting for more is an error from now on."""
        self._shut_down(socket.SHUT_RD)

    def finish(self) -> None:
        """End the stripe when its work is done."""
        self._work.put(None)

    def abort(self) -> None:
        """End the stripe now. The kernel still sends what it has taken."""
        self._is_broken = True
        self._shut_down(socket.SHUT_RDWR)
        self.finish()

    def _shut_down(self, direction: int) -> None:
        with self._closing_lock, suppress(OSError):  # The connection may have ended.
            self._connection.shutdown(direction)

    # -- on the stripe's thread ---------------------------------------------------------------

    def _run(self) -> None:
        self._attempt(self._prepare)
        # Keep emptying the queue even if the stripe is broken. The queued work refers to transfers
        # and back to this stripe, so it would keep their memory allocated.
        while (work := self._work.get()) is not None:
            self._attempt(work)
            # Drop the reference before waiting for more work, since it may hold gigabytes.
            del work
        # Shut the socket down, since closing it is not enough if a forked child has it too.
        self._shut_down(socket.SHUT_RDWR)
        with self._closing_lock:
            self._connection.close()

    def _attempt(self, work: Callable[[], None]) -> None:
        """Do `work` unless the stripe is broken. An error breaks it."""
        if self._is_broken:
            return
        try:
            work()
        except Exception as error:  # noqa: BLE001 - it ends this link at most
            self._is_broken = True
            # Drop the traceback, whose frames would keep the transfer's memory allocated.
            self._report(partial(self._on_error, error.with_traceback(None)))

    def _prepare(self) -> None:
        """Set up the cipher and the socket, while a failure costs the link only its speed."""
        self._make_cipher = import_cipher()

        # Lower the priority, which on Linux affects only this thread. A sandbox may forbid that.
        with suppress(OSError):
            os.nice(_NICENESS)

        set_option = self._connection.setsockopt
        set_option(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        set_option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        set_option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        set_option(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, self._settings.keepalive_probes)

    def _dial(self, host: str, port: int, secret: bytes, on_up: Callable[[], None]) -> None:
        connection = self._connection
        # Go through `getaddrinfo`. A link-local IPv6 address needs its scope id, which a plain
        # (host, port) pair lacks.
        *_, address = socket.getaddrinfo(host, port, connection.family, socket.SOCK_STREAM)[0]
        connection.settimeout(self._settings.connect_s)
        connection.connect(address)
        connection.sendall(secret[:GREETING_BYTES])
        if not hmac.compare_digest(connection.recv(GREETING_BYTES), secret[GREETING_BYTES:]):
            raise ConnectionError("the listener has not answered with the secret")
        connection.settimeout(None)
        self._report(on_up)

    def _answer(self, secret: bytes, on_up: Callable[[], None]) -> None:
        self._connection.settimeout(None)
        self._connection.sendall(secret[GREETING_BYTES:])
        self._report(on_up)

    def _send(self, share: StripeShare) -> None:
        cipher = self._make_cipher(share.key)
        with self._scratch_pool.borrow() as scratch:
            for number, piece in share.pieces:
                plaintext = _join(share.transfer.get_views(piece), scratch.plaintext)
                ciphertext = scratch.ciphertext[: len(plaintext) + TAG_BYTES]
                cipher.encrypt_into(_make_nonce(number), plaintext, None, ciphertext)
                # MSG_NOSIGNAL prevents a SIGPIPE. That signal would kill a program that has
                # restored its default action.
                self._connection.sendall(ciphertext, socket.MSG_NOSIGNAL)
                self.sent_bytes += len(plaintext)

    def _receive(self, share: StripeShare, on_received: Callable[[], None]) -> None:
        from cryptography.exceptions import InvalidTag

        cipher = self._make_cipher(share.key)
        with self._scratch_pool.borrow() as scratch:
            for number, piece in share.pieces:
                views = share.transfer.get_views(piece)
                size = sum(map(len, views))
                ciphertext = self._read(scratch.ciphertext[: size + TAG_BYTES])
                plaintext = views[0] if len(views) == 1 else scratch.plaintext[:size]
                try:
                    cipher.decrypt_into(_make_nonce(number), ciphertext, None, plaintext)
                except InvalidTag:
                    raise WireError("changed piece", "it is not what the peer has sent") from None
                if len(views) > 1:
                    _split(plaintext, views)
        self._report(on_received)

    def _read(self, target: memoryview) -> memoryview:
        """Fill `target` with the next bytes of the connection, and return it."""
        filled = 0
        while filled < len(target):
            count = self._connection.recv_into(target[filled:], 0, socket.MSG_WAITALL)
            if not count:
                raise ConnectionError("a stripe has ended")
            filled += count
        return target

    def _report(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(callback)


def import_cipher() -> type[AESGCM]:
    """Return the cipher of the stripes. Raises `ImportError` without a recent `cryptography`."""
    import cryptography
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if not hasattr(AESGCM, "encrypt_into"):
        raise ImportError(f"cryptography {cryptography.__version__} is older than 47")
    return AESGCM


def _make_nonce(number: int) -> bytes:
    return number.to_bytes(_NONCE_BYTES, "little")


def _join(views: list[memoryview], target: memoryview) -> memoryview:
    """Return the slices of a piece as one view. If they are several, copy them into `target`."""
    if len(views) == 1:
        return views[0]
    offset = 0
    for view in views:
        target[offset : offset + len(view)] = view
        offset += len(view)
    return target[:offset]


def _split(plaintext: memoryview, views: list[memoryview]) -> None:
    """Copy a piece into the memory of its slices."""
    offset = 0
    for view in views:
        view[:] = plaintext[offset : offset + len(view)]
        offset += len(view)
