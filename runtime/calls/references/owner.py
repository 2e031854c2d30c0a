"""Answer the requests of the processes that have borrowed this one's futures."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from runtime.base.messages import decode, encode
from runtime.base.wait_records import OpenWait
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.future import Future, shield
from runtime.calls.handlers.handler_context import get_current_call
from runtime.calls.neighbours.hosts import MIN_SHARED_VALUE_BYTES, FutureKeeper, find_host
from runtime.calls.neighbours.messages import DropCopy, send_message
from runtime.calls.outgoing import measure_size
from runtime.calls.references.counting import Holder
from runtime.calls.references.encoded_future import EncodedFuture, get_encoded
from runtime.calls.references.exchange import FutureExchange
from runtime.calls.references.messages import (
    AddHolder,
    FetchOutcome,
    Outcome,
    OwnerRequest,
    RemoveHolder,
    WaitUntilDone,
)
from runtime.errors import RemoteError, RuntimeFault
from runtime.wire import codec
from runtime.wire.codec import Encoded


class FutureOwner:
    """Serves `OWNER_METHOD` on the peer loop, so it answers even while the program is busy."""

    def __init__(self, exchange: FutureExchange) -> None:
        self._exchange = exchange

    async def handle_request(self, payload: Encoded) -> Encoded:
        """Carry out one `OwnerRequest`."""
        head, _ = codec.split_payloads(payload)
        peer = get_current_call().peer
        answer: object = None
        payloads: list[Encoded] = []
        match decode(head, OwnerRequest):
            case AddHolder(future_ids, registration):
                futures = self._exchange.add_holder(future_ids, Holder(peer, registration))
                answer = _list_waits_of_pending(futures)
            case RemoveHolder(registrations):
                self._exchange.remove_holder(peer, registrations)
            case WaitUntilDone(future_id):
                await self._wait_until_done(future_id)
            case FetchOutcome() as request:
                answer, payloads = await self._answer_fetch(request)
        return codec.join_payloads(encode(answer), payloads)

    async def _answer_fetch(
        self, request: FetchOutcome
    ) -> tuple[Outcome | PeerAddress, list[Encoded]]:
        """Return the outcome of a future, or the keeper of its value on the reader's host."""
        future = await self._wait_until_done(request.future_id)
        outcome, payloads = _encode_outcome(future)
        reader = request.reader
        is_large = outcome == "value" and measure_size(*payloads[0]) >= MIN_SHARED_VALUE_BYTES
        if reader is None or not is_large:
            return outcome, payloads

        if future.keepers is None:
            future.keepers = {}
            drop_copies = partial(_drop_copies, request.future_id, future.keepers)
            self._exchange.table.watch(future, drop_copies)
        host = find_host(reader.address)
        keeper = future.keepers.get(host)
        unusable_peers = (reader.peer, *request.failed_keepers)
        if keeper is not None and keeper.address.peer not in unusable_peers:
            return keeper.address, []
        future.keepers[host] = FutureKeeper(reader, get_current_call().link)
        return outcome, payloads

    async def _wait_until_done(self, future_id: str) -> EncodedFuture[Any]:
        """Return the encoded form of a future, once that is done."""
        future = get_encoded(self._exchange.find_own(future_id))
        if not future.done():
            # Wait through `wrap_future`, which does not register the wait for hang reports. It is
            # the borrower that waits, and not this process.
            await asyncio.wrap_future(shield(future))
        return future


def _drop_copies(future_id: str, keepers: dict[str, FutureKeeper]) -> None:
    """Tell the keepers of a future that it has been freed."""
    for keeper in keepers.values():
        send_message(keeper.link, DropCopy(future_id), ordered=False)


def _encode_outcome(future: EncodedFuture[Any]) -> tuple[Outcome, list[Encoded]]:
    if future.cancelled():
        return "cancelled", []
    error = future.take_error()
    if error is None:
        return "value", [future.get_payload()]
    is_runtimes_own = isinstance(error, RuntimeFault) and not isinstance(error, RemoteError)
    return "error", [codec.encode_error(error, own=is_runtimes_own, is_passed_on=True)]


def _list_waits_of_pending(futures: list[Future[Any]]) -> dict[str, list[OpenWait]]:
    return {future.id: list(future._list_awaited()) for future in futures if not future.done()}
