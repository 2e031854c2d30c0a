"""Keep a producer's items until the queue is done with them, so that they outlive its owner.

These are the very buffers that were sent. So an item in shared memory takes no further memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Any

from msgspec.structs import replace

from runtime.calls.future import Future
from runtime.errors import Closed, PeerLostError
from runtime.queues.messages import PutItems, PutResult, Receipts, WaitForReceipts
from runtime.queues.request import PendingRequest, RequestSender
from runtime.wire.codec import Encoded

_RETRY_INTERVAL_S = 0.05

_Send = Callable[[PendingRequest[Any]], None]


class KeptItems:
    """The items of this process that one queue's owner has, or is being sent."""

    def __init__(self) -> None:
        self.owner = ""
        """The process that has been sent the items."""
        self.receipt_count = 0
        """How many receipts have come from that process."""
        self.sent_count = 0
        """How many items have ever been sent. It is also the number of the next one."""
        self._items: dict[int, tuple[PutItems, Encoded]] = {}
        self._unanswered_puts: set[int | None] = set()
        """The number of the first item of each put that is under way."""

    def __len__(self) -> int:
        return len(self._items)

    def count_unversioned(self) -> int:
        """Count the items that must not be lost."""
        return sum(put.version is None for put, _ in self._items.values())

    def add(self, put: PutItems, items: Sequence[Encoded]) -> None:
        """Number the items of a put that is about to be sent, and keep them."""
        put.first = self.sent_count
        self._unanswered_puts.add(put.first)
        self._items.update(enumerate(zip(repeat(put), items), put.first))
        self.sent_count += len(items)

    def end_put(self, put: PutItems, count: int, taken: int) -> None:
        """Keep only the first `taken` of the `count` items of a put whose call has ended."""
        if put.first is not None:
            self._unanswered_puts.discard(put.first)
            for number in range(put.first + taken, put.first + count):
                self._items.pop(number, None)

    def release(self, receipts: Receipts) -> None:
        """Forget the items that the queue is done with."""
        self.receipt_count += len(receipts.numbers)
        for number in receipts.numbers:
            self._items.pop(number, None)

    def clear(self) -> None:
        """Forget all items."""
        self._items.clear()

    def move_to(self, owner: str) -> list[tuple[PutItems, list[Encoded]]]:
        """Return the puts that bring the items to `owner` in their order, unless it has them.

        A put that has had no answer is left out, since it goes to the next owner by itself.
        """
        if owner == self.owner:
            return []
        self.owner = owner
        self.receipt_count = 0
        puts: dict[int | None, tuple[PutItems, list[Encoded]]] = {}
        for put, item in self._items.values():
            if put.first in self._unanswered_puts:
                continue
            if put.first not in puts:
                puts[put.first] = (replace(put, timeout=None, first=None, is_repeated=True), [])
            puts[put.first][1].append(item)
        self._items = {}
        return list(puts.values())


class ItemKeeper:
    """Keeps the items that `client` puts into the queue `name`. Use it on the loop.

    `send` passes a request to the queue's owner as soon as there is one.
    """

    def __init__(self, client: RequestSender, name: str, send: _Send) -> None:
        self.items = KeptItems()
        self.is_active = False
        """Whether this process waits for receipts, and so follows the queue to its next owner."""
        self.report_loss: Callable[[str], None] = lambda reason: None
        self._client = client
        self._name = name
        self._send = send
        self._loop = client.endpoint.mailbox.loop

    def keep(self, put: PutItems, items: Sequence[Encoded]) -> None:
        """Keep the items of a put that is about to be sent."""
        self.items.add(put, items)
        # Leave a lone item to the end of its put, whose answer may be its receipt.
        if len(self.items) > 1:
            self._activate()

    def end_call(self, request: PendingRequest[Any], answer: PutResult | None = None) -> None:
        """Note the end of a request's call. Of a put, keep only the items that the queue holds."""
        put = request.message
        if type(put) is not PutItems or put.first is None:
            return
        if answer is not None and answer.is_receipt:
            self.items.end_put(put, len(request.items), 0)
            return
        self.items.end_put(put, len(request.items), answer.taken if answer else 0)
        self._activate()

    def _activate(self) -> None:
        if not self.is_active:
            self.is_active = True
            # Ask in the next turn of the loop, so that the request follows any repeated puts.
            self._loop.call_soon(self._ask_for_receipts)

    def repeat_puts(self, owner: str, send_now: _Send) -> None:
        """Give the process `owner` the items that an earlier owner had."""
        for message, items in self.items.move_to(owner):
            put = PendingRequest(self._client, message, items, None)
            put.future.add_done_callback(self._check_repeated_put)
            send_now(put)

    def _check_repeated_put(self, answer: Future[Any]) -> None:
        error = answer.take_error()
        if error is not None and not isinstance(error, Closed):
            self.report_loss(
                f"the next owner of queue {self._name!r} has not got all items again: {error}"
            )

    def _ask_for_receipts(self) -> None:
        """Wait for receipts, again and again, until no owner can expect anything of us."""
        sent_count = self.items.sent_count

        def take_receipts(answer: Future[Any]) -> None:
            error = answer.take_error()
            if error is None:
                receipts, _ = answer.result()
                self.items.release(receipts)
                has_put_since = self.items.sent_count > sent_count
                self.is_active = bool(self.items) or receipts.is_keeper or has_put_since
                if self.is_active:
                    self._ask_for_receipts()
            elif isinstance(error, PeerLostError):
                self._loop.call_later(_RETRY_INTERVAL_S, self._ask_for_receipts)
            else:  # The queue's owner has returned, or the job has ended.
                self.items.clear()
                self.is_active = False

        request = PendingRequest(self._client, WaitForReceipts(), (), None)
        request.future.add_done_callback(take_receipts)
        self._send(request)
