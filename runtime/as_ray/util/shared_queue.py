"""Provide `ray.util.queue`: a queue that lives in an actor, and that any process can use."""

from __future__ import annotations

import asyncio
import queue
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from runtime.as_ray import values
from runtime.as_ray.actor_handle import ActorHandle, kill
from runtime.as_ray.decorator import remote
from runtime.as_ray.object_ref import ObjectRef
from runtime.base import waits
from runtime.base.concurrency.aio import wait_at_most
from runtime.base.wait_records import OpenWait, QueueLevel
from runtime.calls.handlers.handler_context import get_current_call
from runtime.worker.identity import current_worker

_MAX_WAITING_CALLS = 1_000_000
"""The actor's concurrency. Blocked readers must never keep out the writer that they wait for."""
_NAME = "ray.util.queue"
_WAIT_FOR_ITEMS = OpenWait("queue get", "items", queue=_NAME)
_WAIT_FOR_ROOM = OpenWait("queue put", "room", queue=_NAME)


class Empty(queue.Empty):
    """The queue has fewer items than were asked for."""


class Full(queue.Full):
    """The queue has no room for the items."""


class QueueStore:
    """The actor that holds the items. Its methods add or take all items of a call, or none."""

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._items: deque[Any] = deque()
        self._changed = asyncio.Condition()
        # Report the queue's owner, producers and consumers to the hang diagnosis. A hang report can
        # then look past this actor, and name the worker that should put or get an item.
        self._owner = current_worker().actor_info.name
        self._producers: set[str] = set()
        self._consumers: set[str] = set()
        waits.queue_level_sources.add(self._list_levels)

    def count(self) -> int:
        """Return the number of items."""
        return len(self._items)

    async def add(self, timeout: float | None, *items: Any) -> bool:
        """Append `items` as soon as they fit. Return False if they do not within `timeout`."""

        def has_room() -> bool:
            return self._maxsize <= 0 or len(self._items) + len(items) <= self._maxsize

        self._producers.add(get_current_call().describe().caller)
        async with self._changed:
            if not await self._wait_until(has_room, timeout, _WAIT_FOR_ROOM):
                return False
            self._items.extend(items)
            self._changed.notify_all()
            return True

    async def add_batch(self, items: list[Any]) -> bool:
        """Append `items` if they fit now. References among them stay references."""
        return await self.add(0, *items)

    async def take(self, timeout: float | None, count: int) -> list[Any] | None:
        """Remove the first `count` items. Return None if they do not come within `timeout`."""
        self._consumers.add(get_current_call().describe().caller)
        async with self._changed:
            if not await self._wait_until(lambda: self.count() >= count, timeout, _WAIT_FOR_ITEMS):
                return None
            self._changed.notify_all()
            return [self._items.popleft() for _ in range(count)]

    async def _wait_until(
        self, condition: Callable[[], bool], timeout: float | None, awaited: OpenWait
    ) -> bool:
        if timeout != 0:
            with waits.Wait(lambda: [awaited], is_task=True):
                await wait_at_most(timeout, self._changed.wait_for(condition))
        return condition()

    def _list_levels(self) -> list[QueueLevel]:
        capacity = self._maxsize if self._maxsize > 0 else None
        producers = tuple(self._producers)
        consumers = tuple(self._consumers)
        return [QueueLevel(_NAME, self._owner, self.count(), capacity, producers, consumers)]


class Queue:
    """A first-in, first-out queue that can be passed to actors and tasks.

    With a `maxsize` of 0 it has no bound. `actor_options` are those of the actor that holds it.
    """

    def __init__(self, maxsize: int = 0, actor_options: Mapping[str, Any] | None = None) -> None:
        self.maxsize = maxsize
        options = {"max_concurrency": _MAX_WAITING_CALLS, **(actor_options or {})}
        self.actor: ActorHandle[QueueStore] | None = remote(QueueStore, **options).remote(maxsize)

    def size(self) -> int:
        """Return the number of items."""
        count: int = values.get(self._get_store().count.remote())
        return count

    qsize = size
    __len__ = size

    def empty(self) -> bool:
        """Return whether the queue has no item."""
        return self.size() == 0

    def full(self) -> bool:
        """Return whether the queue has no room."""
        return 0 < self.maxsize <= self.size()

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Append an item. Raise `Full` without room, after `timeout` seconds if `block` is true."""
        self._check_added(values.get(self._start_put(item, block, timeout)))

    async def put_async(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Append an item as `put` does, in async code."""
        self._check_added(await self._start_put(item, block, timeout))

    def put_nowait(self, item: Any) -> None:
        """Append an item, or raise `Full` at once."""
        self.put(item, block=False)

    def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Append all items, or none and raise `Full`."""
        self._check_added(values.get(self._get_store().add_batch.remote(list(items))))

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Take an item. Raise `Empty` without one, after `timeout` seconds if `block` is true."""
        return _check_taken(values.get(self._start_get(block, timeout)))[0]

    async def get_async(self, block: bool = True, timeout: float | None = None) -> Any:
        """Take an item as `get` does, in async code."""
        return _check_taken(await self._start_get(block, timeout))[0]

    def get_nowait(self) -> Any:
        """Take an item, or raise `Empty` at once."""
        return self.get(block=False)

    def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Take so many items, or none and raise `Empty`."""
        if not isinstance(num_items, int):
            raise TypeError(f"num_items must be a whole number, not {num_items!r:.60}")
        if num_items < 0:
            raise ValueError(f"num_items={num_items}: it cannot be negative")
        return _check_taken(values.get(self._get_store().take.remote(0, num_items)))

    def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """End the queue for all who use it. Calls that still wait for items or room fail.

        Unless `force` is true, the earlier calls of this process get `grace_period_s` to arrive.
        """
        if self.actor is None:
            return
        if not force:
            values.wait([self.actor.count.remote()], timeout=grace_period_s)
        kill(self.actor)
        self.actor = None

    def _get_store(self) -> ActorHandle[QueueStore]:
        if self.actor is None:
            raise RuntimeError("this queue has been shut down")
        return self.actor

    def _start_put(self, item: Any, block: bool, timeout: float | None) -> ObjectRef[bool]:
        added: ObjectRef[bool] = self._get_store().add.remote(_choose_wait(block, timeout), item)
        return added

    def _start_get(self, block: bool, timeout: float | None) -> ObjectRef[list[Any] | None]:
        taken: ObjectRef[Any] = self._get_store().take.remote(_choose_wait(block, timeout), 1)
        return taken

    def _check_added(self, is_added: bool) -> None:
        if not is_added:
            raise Full(f"the queue has too little room, with maxsize={self.maxsize}")


def _choose_wait(block: bool, timeout: float | None) -> float | None:
    """Return the seconds that the actor may wait, or None for no limit."""
    if not block:
        return 0
    values.check_timeout(timeout)
    return timeout


def _check_taken(items: list[Any] | None) -> list[Any]:
    if items is None:
        raise Empty("the queue has too few items")
    return items
