"""Tell a producer which of its items the queue is done with, so that it need not keep them.

Receipts go out in batches, since a message for each item would add a third to its cost. So an item
that was handed out just before its owner's death is put again, and arrives twice.

A producer that pauses between items has no batches. If its item goes straight to a reader that
waits, the answer to the put waits a moment for that reader, and is the receipt itself.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import NamedTuple

from runtime.queues.messages import Receipts
from runtime.wire.codec import Encoded, join_payloads

_MAX_DELAY_S = 0.1
_MAX_DELAYED_BYTES = 16 << 20
"""Receipts for items of this total size go out at once, since the producer holds that memory."""
_MAX_HANDOVER_S = 0.02
"""How long the answer to a put waits for the reader that has been sent its item."""
_MIN_PAUSE_S = 0.01
"""A producer that puts again sooner is busy. Batches cost it less than delayed answers do."""


class _UnansweredPut(NamedTuple):
    """An item that has been sent to a reader, while its put is not answered yet."""

    number: int
    on_done: Callable[[bool], None]
    timer: asyncio.TimerHandle


class ProducerAccount:
    """The items of the process `peer` at a queue's owner.

    `on_settled` is called whenever the last item without a version has left.
    """

    def __init__(self, peer: str, on_settled: Callable[[ProducerAccount], None]) -> None:
        self.peer = peer
        self.unversioned_count = 0
        """How many of its items without a version the owner has, including those of waiting puts.
        """
        self.is_keeper = False
        """Whether the master may list the process as a keeper."""
        self._on_settled = on_settled
        self._numbers: list[int] = []
        """The receipts that the producer is not known to have."""
        self._seen_count = 0
        self._delayed_bytes = 0
        self._has_news = False
        """Whether the next request is to be answered at once."""
        self._answer: asyncio.Future[Encoded] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._handover: _UnansweredPut | None = None
        self._handover_ended_at = -math.inf

    @property
    def is_quiet(self) -> bool:
        """Return whether the producer has paused, and no receipt is being gathered or awaited."""
        if self._timer is not None or self._handover is not None:
            return False
        return asyncio.get_running_loop().time() - self._handover_ended_at > _MIN_PAUSE_S

    def follow_handover(self, number: int, on_done: Callable[[bool], None]) -> None:
        """Tell `on_done` whether the item `number` leaves in a moment. It then gets no receipt."""
        timer = asyncio.get_running_loop().call_later(_MAX_HANDOVER_S, self._end_handover, False)
        self._handover = _UnansweredPut(number, on_done, timer)

    def _end_handover(self, has_left: bool) -> None:
        handover = self._handover
        assert handover is not None
        self._handover = None
        self._handover_ended_at = asyncio.get_running_loop().time()
        handover.timer.cancel()
        handover.on_done(has_left)

    def release(self, first: int | None, count: int, size: int, version: int | None) -> None:
        """Note that `count` items of `size` bytes have left. `first` is the first one's number."""
        if version is None:
            self.unversioned_count -= count
        if self._handover is not None and self._handover.number == first and count == 1:
            self._end_handover(True)
        elif first is not None:
            self._numbers += range(first, first + count)
            self._delayed_bytes += size
            if self._delayed_bytes >= _MAX_DELAYED_BYTES:
                self.send_receipts()
            elif self._timer is None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(_MAX_DELAY_S, self.send_receipts)
        if version is None and not self.unversioned_count:
            self._on_settled(self)

    def wait_for_receipts(self, seen_count: int) -> asyncio.Future[Encoded]:
        """Return the future of the receipts that follow the first `seen_count`."""
        del self._numbers[: seen_count - self._seen_count]
        self._seen_count = seen_count
        answer = self._answer = asyncio.Future[Encoded]()
        # Receipts without a timer were sent before, in an answer that has not arrived.
        if self._has_news or (self._numbers and self._timer is None):
            self.send_receipts()
        return answer

    def send_receipts(self) -> None:
        """Answer the producer's request now or, if none is waiting, as soon as it comes."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._delayed_bytes = 0
        self._has_news = self._answer is None or self._answer.done()
        if self._answer is not None and not self._has_news:
            may_be_listed = self.is_keeper or self.unversioned_count > 0
            self._answer.set_result(join_payloads(Receipts(self._numbers, may_be_listed)))
