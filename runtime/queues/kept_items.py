"""Keep a producer's items until the queue is done with them, so that they outlive its owner.

These are the very buffers that were sent. So an item in shared memory takes no further memory.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from runtime.queues.messages import PutItems, Receipts
from runtime.wire.codec import Encoded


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
        for item in items:
            self._items[self.sent_count] = (put, item)
            self.sent_count += 1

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
