"""Holds one end of a stripe set: it sets up the stripes, and deals out transfers among them."""

from __future__ import annotations

import asyncio
import math
import os
import socket
from collections.abc import Callable
from functools import partial

from runtime.transport.settings import SocketSettings
from runtime.transport.stripes.messages import KEY_BYTES, OfferStripes
from runtime.transport.stripes.port import StripePort, make_secret
from runtime.transport.stripes.scratch import ScratchPool
from runtime.transport.stripes.stripe import Stripe, StripeShare
from runtime.transport.transfers import BufferTransfer


class StripeSet:
    """The stripes that carry a link's pieces in one direction, at the sender or at the receiver.

    `on_up` is called once this end has all stripes, and `on_error` for each that fails.
    """

    def __init__(
        self,
        set_id: bytes,
        settings: SocketSettings,
        scratch_pool: ScratchPool,
        on_up: Callable[[StripeSet], None],
        on_error: Callable[[StripeSet, Exception], None],
    ) -> None:
        self.id = set_id
        self.is_up = False
        self.given_bytes = 0
        """The size of all pieces that were given to `send`."""
        self._settings = settings
        self._scratch_pool = scratch_pool
        self._on_up = on_up
        self._report_error = on_error
        self._stripes: dict[bytes, Stripe] = {}
        """The stripes, by their secrets."""
        self._secrets: list[bytes] = []
        """The secrets, in the order that both ends know."""
        self._up_count = 0
        self._next_position = 0
        """Which stripe gets the next share, so that short transfers take turns."""
        self._port: StripePort | None = None
        self._timeout: asyncio.TimerHandle | None = None

    # -- setting up ---------------------------------------------------------------------------

    def listen(self, port: StripePort, count: int) -> OfferStripes:
        """Expect `count` stripes, and return the offer for the dialler. Raises `OSError`."""
        self._port = port
        self._secrets = [make_secret() for _ in range(count)]
        for secret in self._secrets:
            number = port.expect(secret, partial(self._on_connection, secret))
        timeout_s = self._settings.connect_s
        error = TimeoutError(f"nobody has come to port {number} within {timeout_s:g} s")
        self._timeout = asyncio.get_running_loop().call_later(timeout_s, self._on_error, error)
        return OfferStripes(self.id, number, self._secrets)

    def dial(self, host: str, offer: OfferStripes) -> None:
        """Connect the stripes that the process at `host` has offered. Raises `OSError`."""
        self._secrets = offer.secrets
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        for secret in offer.secrets:
            stripe = self._add_stripe(secret, socket.socket(family))
            stripe.dial(host, offer.port, secret, self._on_stripe_up)

    def _on_connection(self, secret: bytes, connection: socket.socket) -> None:
        try:
            self._add_stripe(secret, connection).answer(secret, self._on_stripe_up)
        except OSError as error:
            self._on_error(error)

    def _add_stripe(self, secret: bytes, connection: socket.socket) -> Stripe:
        stripe = Stripe(connection, self._settings, self._scratch_pool, self._on_error)
        self._stripes[secret] = stripe
        return stripe

    def _on_error(self, error: Exception) -> None:
        self._report_error(self, error)

    def _on_stripe_up(self) -> None:
        self._up_count += 1
        if self._up_count == len(self._secrets):
            self.is_up = True
            self._stop_listening()
            self._on_up(self)

    def _stop_listening(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()
        if self._port is not None:
            for secret in self._secrets:
                self._port.forget(secret)

    # -- carrying transfers -------------------------------------------------------------------

    def send(self, transfer: BufferTransfer) -> bytes:
        """Begin to send the remaining pieces of `transfer`, and return their new key."""
        key = os.urandom(KEY_BYTES)
        self.given_bytes += transfer.remaining_bytes
        for stripe, share in self._deal(transfer, key):
            stripe.send(share)
        return key

    def receive(
        self, transfer: BufferTransfer, key: bytes, on_received: Callable[[], None]
    ) -> None:
        """Begin to receive the remaining pieces. Call `on_received` if all of them are genuine."""
        shares = self._deal(transfer, key)
        open_count = len(shares)

        def on_share_received() -> None:
            nonlocal open_count
            open_count -= 1
            if not open_count:
                on_received()

        for stripe, share in shares:
            stripe.receive(share, on_share_received)

    def _deal(self, transfer: BufferTransfer, key: bytes) -> list[tuple[Stripe, StripeShare]]:
        """Divide a transfer among the stripes. Both ends come to the same result."""
        stripe_count = len(self._secrets)
        share_count = min(stripe_count, math.ceil(transfer.remaining_bytes / transfer.piece_bytes))
        shares = []
        for index in range(share_count):
            stripe = self._stripes[self._secrets[self._next_position]]
            self._next_position = (self._next_position + 1) % stripe_count
            pieces = transfer.deal_pieces(index, share_count)
            shares.append((stripe, StripeShare(transfer, pieces, key)))
        return shares

    def count_unsent_bytes(self) -> int:
        """Count the bytes that were given to `send`, and have not reached the other host."""
        count = self.given_bytes
        for stripe in list(self._stripes.values()):
            # Read `sent_bytes` first. A piece that the stripe sends between these two lines is then
            # counted twice. In the other order it would not be counted at all.
            count -= stripe.sent_bytes
            count += stripe.count_unconfirmed_bytes()
        return count

    # -- ending -------------------------------------------------------------------------------

    def stop_waiting(self) -> None:
        """Receive only what has reached this host."""
        for stripe in self._stripes.values():
            stripe.stop_waiting()

    def close(self, *, finishes_work: bool) -> None:
        """End the stripes, at once or when they have carried what they were given."""
        self._stop_listening()
        for stripe in self._stripes.values():
            if finishes_work:
                stripe.finish()
            else:
                stripe.abort()
        # Break the reference cycle between this set and its stripes. The set leads to the link's
        # incomplete records, whose memory would otherwise stay until the next garbage collection.
        self._stripes.clear()
