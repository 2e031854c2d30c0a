"""Loop over the items of a queue, so that the item at which a reader dies comes again.

The owner keeps a loop's items until the loop's next get names them as finished. `owner.py` says
what becomes of the item at which a loop is left.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import repeat
from typing import TYPE_CHECKING, NamedTuple, Self

from runtime.errors import Closed
from runtime.queues.client import QueueClient
from runtime.queues.messages import ConfirmDelivery, LeaveLoop

if TYPE_CHECKING:
    from runtime.queues.queue import DataQueue


class LoopFetch(NamedTuple):
    """One call of `get` that a loop makes. The `get` of a subclass may ask the owner often."""

    client: QueueClient
    finished: tuple[int, ...]
    """The call ids of the earlier gets, whose items the loop is done with."""
    places: dict[int, Sequence[int]]
    """For each answered get, by its call id, the indices of the items that were decoded."""


current_fetch = ContextVar[LoopFetch | None]("current_fetch", default=None)
"""Tells `DataQueue.get` that a loop has called it, also through the `get` of a subclass."""


class QueueIterator[T]:
    """One loop over a queue. Unlike a generator, it goes on after a cancelled or interrupted wait.

    It gets a whole group at a time. What is left of that goes back when it is closed or dropped,
    unless the queue `overrides_get`. Such a `get` may change or filter the items, so nothing tells
    which of them are unused.
    """

    def __init__(self, queue: DataQueue[T], *, overrides_get: bool) -> None:
        self._queue = queue
        self._client = queue._client
        self._overrides_get = overrides_get
        self._values = deque[tuple[T, int, int]]()
        """The items that are still to be yielded, each with its get's call id and its index."""
        self._open_ids: list[int] = []
        """The call ids of the gets whose items the loop is at."""
        self._finished_ids: set[int] = set()
        """The call ids of the finished gets, until the owner is known to have heard of them."""
        queue._part.loops[id(self)] = self

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while not self._values:
            fetch = self._begin_fetch()
            token = current_fetch.set(fetch)
            try:
                self._store_values(fetch, self._queue.get())
            except Closed as error:
                # Stop quietly only if the queue is closed and empty. The end of the job also raises
                # `Closed`, and must not look like the end of the items.
                if not error.drained:
                    raise
                self._finished_ids.difference_update(fetch.finished)
                raise StopIteration from None
            finally:
                current_fetch.reset(token)
                self._open_ids += fetch.places
        value, _, _ = self._values.popleft()
        return value

    async def __anext__(self) -> T:
        while not self._values:
            fetch = self._begin_fetch()
            token = current_fetch.set(fetch)
            try:
                self._store_values(fetch, await self._queue.get_async())
            except Closed as error:
                if not error.drained:
                    raise
                self._finished_ids.difference_update(fetch.finished)
                raise StopAsyncIteration from None
            finally:
                # The garbage collector closes the coroutine of a forgotten task in another context.
                with suppress(ValueError):
                    current_fetch.reset(token)
                self._open_ids += fetch.places
        value, _, _ = self._values.popleft()
        return value

    def _begin_fetch(self) -> LoopFetch:
        self._finished_ids.update(self._take_open_ids())
        return LoopFetch(self._client, tuple(self._finished_ids), {})

    def _take_open_ids(self) -> list[int]:
        open_ids = self._open_ids
        self._open_ids = []
        return open_ids

    def _store_values(self, fetch: LoopFetch, values: list[T]) -> None:
        if fetch.places:
            self._finished_ids.difference_update(fetch.finished)
        if self._overrides_get:
            self._values.extend((value, 0, 0) for value in values)
            return
        [(call_id, places)] = fetch.places.items()
        self._values.extend(zip(values, repeat(call_id), places))

    def close(self) -> None:
        """Leave the loop, and give the rest of a group back to the queue."""
        first_unused: dict[int, int] = {}
        while self._values:
            _, call_id, place = self._values.popleft()
            first_unused.setdefault(call_id, place)
        # Post the requests even on the loop's thread, which the garbage collector may interrupt.
        post = self._client.endpoint.mailbox.post
        with suppress(Closed):
            while self._finished_ids:
                post(self._client.send_back, ConfirmDelivery(self._finished_ids.pop()))
            for call_id in self._take_open_ids():
                self._queue._part.has_left_loop = True
                post(self._client.send_back, LeaveLoop(call_id, first_unused.get(call_id)))

    async def aclose(self) -> None:
        """Do `close`, for `contextlib.aclosing`."""
        self.close()

    __del__ = close
