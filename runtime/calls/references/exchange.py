"""Send and receive the records that carry futures, and carry out what the counter decides.

A hand-over lacks its receipt if one of its two processes dies, or if their link ends. The receiver
may be registering with the owner at that moment, and nobody can tell. So what was held for a dead
process or a lost link is kept for `RELEASE_DELAY_S` more. A receiver that is slower still gets a
future that fails with `ValueLostError`.

A payload's futures are its last buffer. So whoever holds a payload undecoded, such as a queue,
holds its futures too, and calls without buffers pay nothing. A pickle that is made outside a call
cannot be counted, so it is refused, unless the future is `Pinnable` (`calls/sharing.py`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Protocol, cast

import msgspec

from runtime.base.concurrency.threads import ThreadRunner
from runtime.calls.calling.caller import Caller
from runtime.calls.calling.routes import SpawnFunction
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.future import Future
from runtime.calls.multimap import MultiMap
from runtime.calls.neighbours.copies import HostCopies
from runtime.calls.references import counting, enclosed
from runtime.calls.references.borrowed import BorrowedFuture, OwnerClient
from runtime.calls.references.counting import Effect, Holder, Reference, ReferenceCounter
from runtime.calls.references.encoded_future import EncodedCopy, EncodedFuture, Sender
from runtime.calls.references.messages import AddHolder, EnclosedValue, HandOver, RemoveHolder
from runtime.calls.references.table import FutureTable
from runtime.errors import MisuseError, ValueLostError, WireError
from runtime.transport.base import Link, Record
from runtime.wire import messages
from runtime.wire.carried import CarriedFutures
from runtime.wire.codec import Encoded
from runtime.wire.frames import Buffer

RELEASE_DELAY_S = 3.0
"""How long futures are still kept for a process that has died, or for a link that has ended."""

_NO_RECEIPT = 0
"""The number of a hand-over in which no future is borrowed. The counter counts from 1."""

_ENCODING_THREADS = 4
"""The threads that encode the results which have been passed on before they came."""

_POLL_INTERVAL_S = 0.02
"""How often a process whose program has returned looks whether it is still needed."""


class ExchangeEndpoint(Sender, Protocol):
    """The part of an `Endpoint` that a `FutureExchange` uses."""

    @property
    def address(self) -> PeerAddress:
        """Return the address at which others reach this process."""
        ...

    @property
    def caller(self) -> Caller:
        """Return the calling side."""
        ...

    @property
    def copies(self) -> HostCopies:
        """Return the values that this process shares with its neighbours."""
        ...

    @property
    def running(self) -> bool:
        """Return whether the endpoint has not begun to close."""
        ...


class FutureExchange:
    """One process's part in passing futures. It runs on the peer loop, unless a method says so."""

    def __init__(self, endpoint: ExchangeEndpoint, peer: str, spawn: SpawnFunction) -> None:
        self._endpoint = endpoint
        self._peer = peer
        self._loop = endpoint.mailbox.loop
        self._counter = ReferenceCounter(peer)
        self._client = OwnerClient(
            endpoint.caller, spawn, endpoint.copies, lambda: endpoint.address
        )
        self._encoding_threads = ThreadRunner("runtime-encode", threads=_ENCODING_THREADS)
        self._kept: dict[str, Future[Any]] = {}
        """The futures that the counter wants kept, by id."""
        self._links_by_receiver: MultiMap[str, Link] = MultiMap()
        """The links on which receipts are still to come, so that a death needs no search."""
        self.table = FutureTable(endpoint.mailbox, self._on_collected)
        self.on_first_share: Callable[[], None] | None = None
        """Is called, on any thread, when this process first passes a future on."""

    def close(self) -> None:
        """End the threads, and let go of all futures that were kept for others."""
        self._encoding_threads.finish()
        self.table.close()
        self._kept.clear()

    # -- sending --------------------------------------------------------------------------------

    def share(self, future: Future[Any]) -> Reference:
        """Make `future` ready to be passed on, and return its reference. Any thread may ask."""
        on_first_share = self.on_first_share
        if on_first_share is not None:
            self.on_first_share = None
            on_first_share()
        self.table.add(future)
        if not isinstance(future, EncodedFuture) and future._encoded_copy is None:
            copy = EncodedCopy(self._endpoint, future)
            # Two threads may share the future at once. Only the one whose copy is stored adds the
            # callback.
            if vars(future).setdefault("_encoded_copy", copy) is copy:
                future.add_done_callback(partial(copy.follow, threads=self._encoding_threads))
        return self._make_reference(future)

    def send(self, link: Link, record: Record, ordered: bool, *, may_enclose: bool = False) -> None:
        """Send a record whose buffers hold futures, and keep those until the receipt comes.

        With `may_enclose`, some may travel as their values instead (see `enclosed`). `ordered` is
        that of `Link.send`.
        """
        buffers: list[Buffer] = []
        value_buffers: list[Buffer] = []
        hand_over = HandOver(record.header, {}, [])
        future_ids: list[str] = []
        for place, buffer in enumerate(record.buffers):
            if type(buffer) is not CarriedFutures:
                buffers.append(buffer)
                continue
            values = enclosed.choose_values(buffer, link) if may_enclose else {}
            hand_over.references[place] = []
            for future_id, future in buffer.futures.items():
                reference = self._make_reference(future)
                if future_id in values:
                    value = values[future_id]
                    entry = EnclosedValue(reference, place, bytes(value.body), len(value.buffers))
                    hand_over.values.append(entry)
                    value_buffers += value.buffers
                else:
                    hand_over.references[place].append(reference)
                    future_ids.append(future_id)

        number = _NO_RECEIPT
        if future_ids:
            number, effects = self._counter.begin_hand_over(link, future_ids)
            self._links_by_receiver.add(link.peer, link)
            self._apply(effects)
        body = msgspec.msgpack.encode(hand_over)
        try:
            message = messages.HandOverRecord(number, body, value_buffers + buffers)
            link.send(messages.encode(message), ordered)
        except MisuseError:
            self.on_receipt(link, number)
            raise

    def on_receipt(self, link: Link, number: int) -> None:
        """Let go of the futures of a hand-over, since its receiver holds them now."""
        self._apply(self._counter.end_hand_over(link, number))
        if not self._counter.awaits_receipts(link):
            self._links_by_receiver.discard(link.peer, link)

    def _make_reference(self, future: Future[Any]) -> Reference:
        owner = future.owner if isinstance(future, BorrowedFuture) else self._endpoint.address
        return Reference(future.id, owner)

    # -- receiving ------------------------------------------------------------------------------

    def receive(self, link: Link, record: messages.HandOverRecord) -> Record:
        """Borrow the futures of a hand-over, and return the record that carries them.

        Raise `WireError` if it is malformed.
        """
        try:
            hand_over = msgspec.msgpack.decode(record.body, type=HandOver)
        except msgspec.DecodeError as error:
            raise WireError("malformed message", str(error)[:200]) from None

        # Do not add a future to the table if its value has come along with the call. The handler
        # gets only the value, so no program ever holds that future.
        buffers = list(record.buffers)
        futures_by_place: defaultdict[int, dict[str, Future[Any]]] = defaultdict(dict)
        for value in hand_over.values:
            future = BorrowedFuture[Any](self._endpoint, value.reference, self._client)
            future.settle_without_fetch(Encoded(value.body, buffers[: value.buffer_count]))
            del buffers[: value.buffer_count]
            futures_by_place[value.place][future.id] = future

        all_references = []
        for place, references in sorted(hand_over.references.items()):
            futures = futures_by_place[place]
            for reference in references:
                futures[reference.id] = self._find_or_create(reference)
            buffers.insert(place, CarriedFutures(futures))
            all_references += references
        if all_references:
            self._apply(self._counter.receive(link, record.id, all_references))
        return Record(hand_over.header, buffers)

    def borrow(self, reference: Reference) -> Future[Any]:
        """Return the future of a reference that has come without a hand-over."""
        future = self._find_or_create(reference)
        self._apply(self._counter.borrow([reference]))
        return future

    def find_borrowed_value(self, future_id: str) -> Encoded | None:
        """Return the value of a future that this process has fetched, and still refers to."""
        future = self.table.find(future_id)
        return future.find_fetched_value() if isinstance(future, BorrowedFuture) else None

    def _find_or_create(self, reference: Reference) -> Future[Any]:
        """Return this process's one object for the future that `reference` names."""
        future = self.table.find(reference.id)
        if future is None:
            # This may be one of our own futures that has been freed already. Reading the new object
            # then asks this very process for it, and fails.
            future = BorrowedFuture(self._endpoint, reference, self._client)
            self.table.add(future)
        return future

    def _on_collected(self, future_ids: list[str]) -> None:
        self._apply(self._counter.drop(future_ids))

    # -- as an owner ----------------------------------------------------------------------------

    def find_own(self, future_id: str) -> Future[Any]:
        """Return a future of this process. If it has been freed, return one that says so."""
        future = self.table.find(future_id)
        if future is not None and not isinstance(future, BorrowedFuture):
            return future
        text = (
            f"the value of a future of {self._peer} has been freed: the last process that referred "
            "to the future ended before this process had received it"
        )
        freed = EncodedFuture[Any](self._endpoint, (), lambda: text, lambda _: None)
        freed.fail_quietly(ValueLostError(text, self._peer, "freed"))
        return freed

    def add_holder(self, future_ids: Sequence[str], holder: Holder) -> list[Future[Any]]:
        """Keep futures for `holder`, and return those that have not been freed already."""
        found = map(self.table.find, future_ids)
        futures = [future for future in found if future is not None]
        for future in futures:
            self._apply(self._counter.add_holder(future.id, holder))
        # If the holder is known to be dead, release its futures again. Its death may have been
        # reported before this request arrived.
        if self._endpoint.caller.is_dead(holder.peer):
            self.on_death(holder.peer)
        return futures

    def remove_holder(self, peer: str, registrations: dict[str, int]) -> None:
        """Stop keeping futures for the process `peer`."""
        for future_id, registration in registrations.items():
            self._apply(self._counter.remove_holder(future_id, Holder(peer, registration)))

    @property
    def is_needed(self) -> bool:
        """Return whether another process would lose a future if this one ended."""
        return self._counter.is_needed or self._has_unsent_futures()

    async def wait_until_not_needed(self) -> None:
        """Wait until no other process would lose a future if this one ended."""
        # Poll, because no event tells when a call has been sent. The first sleep also lets the
        # calls start that are still in the mailbox.
        await asyncio.sleep(_POLL_INTERVAL_S)
        while self.is_needed:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _has_unsent_futures(self) -> bool:
        for call in self._endpoint.caller.list_open_calls():
            buffers = call.payload.buffers if call.payload else ()
            if call.link is None and CarriedFutures in map(type, buffers):
                return True
        return False

    # -- deaths and lost links ------------------------------------------------------------------

    def on_death(self, peer: str) -> None:
        """Release, after a delay, what was kept for the dead process `peer`."""
        if not self._counter.is_needed:
            return
        self._loop.call_later(RELEASE_DELAY_S, lambda: self._apply(self._counter.forget_peer(peer)))
        for link in self._links_by_receiver.list_values(peer):
            self.on_link_lost(link)

    def on_link_lost(self, link: Link) -> None:
        """Release, after a delay, what was handed over on a link that has ended."""
        if self._counter.is_needed:
            self._loop.call_later(RELEASE_DELAY_S, self._forget_link, link)

    def _forget_link(self, link: Link) -> None:
        self._links_by_receiver.discard(link.peer, link)
        self._apply(self._counter.forget_link(link))

    # -- the effects of the counter --------------------------------------------------------------

    def _apply(self, effects: Iterable[Effect]) -> None:
        """Carry out `effects`. Once the endpoint closes, its end tells the others all they need."""
        if not self._endpoint.running:
            return
        for effect in effects:
            match effect:
                case counting.Keep(future_id):
                    future = self.table.find(future_id)
                    # The code that has called the counter still holds a reference to the future.
                    assert future is not None
                    self._kept[future_id] = future
                case counting.LetGo(future_id):
                    del self._kept[future_id]
                case counting.Register():
                    self._client.spawn(self._register(effect))
                case counting.Release():
                    self._client.spawn(self._release(effect))
                case counting.SendReceipt(link, number):
                    receipt = messages.encode(messages.ReceiptRecord(number))
                    cast("Link", link).send(receipt, ordered=False)

    async def _register(self, effect: counting.Register) -> None:
        request = AddHolder(effect.future_ids, effect.registration)
        waits_by_id = await self._client.tell(effect.owner, request) or {}
        for future_id, owners_waits in waits_by_id.items():
            future = self._kept.get(future_id)
            if isinstance(future, BorrowedFuture):
                future.owners_waits += owners_waits
        self._apply(self._counter.confirm(effect.registration))

    async def _release(self, effect: counting.Release) -> None:
        await self._client.tell(effect.owner, RemoveHolder(effect.registrations))
