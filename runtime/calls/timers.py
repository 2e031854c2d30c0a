"""One timer of the loop for many deadlines: a handle per call would cost more than the call."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count
from typing import Generic, Protocol, TypeVar


class Limited(Protocol):
    """Something with a time limit; `deadline` None once it is over."""

    deadline: float | None


T = TypeVar("T", bound=Limited)


class Timers(Generic[T]):
    """Calls `due(item)` on the loop when the deadline of an item has passed. Whoever ends early says `forget`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, due: Callable[[T], None]) -> None:
        self._loop = loop
        self._due = due
        self._heap: list[tuple[float, int, T]] = []
        self._order = count()
        self._over = 0
        self._handle: asyncio.TimerHandle | None = None

    def add(self, item: T) -> None:
        """Watch `item`, whose `deadline` (loop time) is set."""
        assert item.deadline is not None
        heapq.heappush(self._heap, (item.deadline, next(self._order), item))
        if self._handle is None or item.deadline < self._handle.when():
            self._arm()

    def forget(self, item: T) -> None:
        """`item` is over. Its place is cleared when half of all are such, so memory stays bounded by what is alive
        even where limits are long and calls quick. The timer stays: what fires early costs less than setting it anew."""
        if item.deadline is None:
            return
        item.deadline = None
        self._over += 1
        if self._over > 64 and self._over * 2 > len(self._heap):
            self._heap = [entry for entry in self._heap if entry[2].deadline is not None]
            heapq.heapify(self._heap)
            self._over = 0

    def close(self) -> None:
        """Nothing is due any more."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _arm(self) -> None:
        self.close()
        while self._heap and self._heap[0][2].deadline is None:
            heapq.heappop(self._heap)
            self._over -= 1
        if self._heap:
            self._handle = self._loop.call_at(self._heap[0][0], self._fire)

    def _fire(self) -> None:
        now = self._loop.time()
        while self._heap and self._heap[0][0] <= now:
            item = heapq.heappop(self._heap)[2]
            if item.deadline is None:
                self._over -= 1
                continue
            item.deadline = None
            self._due(item)
        self._arm()
