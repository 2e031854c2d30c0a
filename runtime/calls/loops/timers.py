"""Watch many deadlines with one timer of the loop, since a timer costs more than a whole call."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count
from typing import Protocol

_HEAP_REBUILD_MIN_STALE_ENTRIES = 64
"""The heap is never rebuilt to drop this many stale entries or fewer."""


class HasDeadline(Protocol):
    """An object with a time limit."""

    deadline: float | None
    """The limit, on the loop's clock. It becomes None when the object expires or is forgotten."""


class Timers[T: HasDeadline]:
    """Calls `on_expired(item)` on the loop for each item whose deadline has passed."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_expired: Callable[[T], None]) -> None:
        self._loop = loop
        self._on_expired = on_expired
        self._heap: list[tuple[float, int, T]] = []
        self._tie_breaker = count()
        self._stale_entry_count = 0
        """The number of heap entries whose items have been forgotten."""
        self._timer: asyncio.TimerHandle | None = None

    def add(self, item: T) -> None:
        """Start to watch for the `deadline` of `item`, which must be set."""
        assert item.deadline is not None
        heapq.heappush(self._heap, (item.deadline, next(self._tie_breaker), item))
        if self._timer is None or item.deadline < self._timer.when():
            self._reset_timer()

    def forget(self, item: T) -> None:
        """Stop watching the deadline of `item`, if it is watched."""
        if item.deadline is None:
            return
        # Only mark the item's heap entry as stale, and leave the loop's timer alone. A timer that
        # fires needlessly costs less than rescheduling it each time.
        item.deadline = None
        self._stale_entry_count += 1
        # Rebuild the heap when half of it is stale, or quick calls with long limits would fill it.
        if (
            self._stale_entry_count > _HEAP_REBUILD_MIN_STALE_ENTRIES
            and self._stale_entry_count * 2 > len(self._heap)
        ):
            self._heap = [entry for entry in self._heap if entry[2].deadline is not None]
            heapq.heapify(self._heap)
            self._stale_entry_count = 0

    def close(self) -> None:
        """Cancel the timer, so that no item expires any more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _reset_timer(self) -> None:
        """Set the timer to the earliest deadline that is still watched."""
        self.close()
        while self._heap:
            deadline, _, item = self._heap[0]
            if item.deadline is not None:
                self._timer = self._loop.call_at(deadline, self._expire_items)
                return
            heapq.heappop(self._heap)
            self._stale_entry_count -= 1

    def _expire_items(self) -> None:
        """Report the items whose deadline has passed, and set the timer for the next one."""
        now = self._loop.time()
        while self._heap and self._heap[0][0] <= now:
            _, _, item = heapq.heappop(self._heap)
            if item.deadline is None:
                self._stale_entry_count -= 1
                continue
            item.deadline = None
            self._on_expired(item)
        self._reset_timer()
