"""Keep new weights out of the model while requests still compute with the old ones."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
import weakref
from collections import Counter
from contextvars import ContextVar
from typing import Any, NamedTuple

from runtime.base import waits
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.wait_records import OpenWait
from runtime.calls.handlers.incoming import CLOSED, IncomingCall
from runtime.errors import Timeout
from runtime.weights.receive.update_waits import UpdateWaiter

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.002
_PATIENCE_S = 5.0
"""How long readers are awaited in a program whose calls of `update` have never overlapped.

Such a program may have a lock of its own, which the updating request holds and a reader waits for.
"""
_LOCK_METHODS = (asyncio.Lock.acquire, asyncio.Semaphore.acquire, asyncio.Condition.wait)
_LOCK_CODES = {method.__code__ for method in _LOCK_METHODS}


_TaskReference = weakref.ref[asyncio.Task[Any]]
"""It is weak, since a task holds its result."""

_updating_tasks = ContextVar[frozenset[_TaskReference]]("updating_tasks", default=frozenset())
"""The tasks that have called `update`, among the current one and those that have started it."""


class Reader(NamedTuple):
    """A handler, or one of its tasks. The handler None stands for other code."""

    handler: IncomingCall | None
    task: _TaskReference | None = None

    @property
    def is_running(self) -> bool:
        if self.handler is None or not self.handler.is_handler_running:
            return False
        if self.task is None:
            return True
        task = self.task()
        return task is not None and not task.done()

    @property
    def may_wait_for_lock(self) -> bool:
        """Return whether this awaits a lock of asyncio, or is a thread, where we cannot tell."""
        assert self.handler is not None
        task = self.handler.task if self.task is None else self.task()
        if task is None:
            return True
        awaited = task.get_coro()
        while inspect.iscoroutine(awaited):
            if awaited.cr_code in _LOCK_CODES:
                return True
            awaited = awaited.cr_await
        return False

    @property
    def is_between_items(self) -> bool:
        """Return whether this is a plain generator that waits for a thread, or for its consumer."""
        handler = self.handler
        if handler is None or handler.stream is None or handler.state == CLOSED:
            return False
        generator = handler.stream.generator
        return bool(getattr(generator, "gi_suspended", False))


def list_calling_readers() -> list[Reader]:
    """Return the readers for which the current code calls `update`.

    A handler may play several episodes in tasks. One of them updates for itself and for the tasks
    that have started it, which may await it, but not for the other episodes.
    """
    handler = waits.current_handler.get()
    task = asyncio.current_task() if find_running_loop() else None
    if handler is None or task is None or task is handler.task:
        return [Reader(handler)]
    tasks = frozenset(each for each in _updating_tasks.get() if each()) | {weakref.ref(task)}
    _updating_tasks.set(tasks)
    return [Reader(handler), *(Reader(handler, each) for each in tasks)]


class ModelReaders:
    """The readers that have called `update`. Each reads the model until it ends or calls again.

    One thread at a time may call `enter` and `leave`.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._subject = f"the requests that use the weights {name!r}"
        self._readers: set[Reader] = set()
        self._prune_above = 0
        self._update_calls = Counter[Reader]()
        """How many calls of `update` each reader is in."""
        self._have_calls_overlapped = False
        self._has_lost_patience = False
        self._has_warned = False

    def enter(self, readers: list[Reader]) -> None:
        self._have_calls_overlapped |= bool(self._update_calls)
        self._update_calls.update(readers)
        self._readers.update(readers)
        if len(self._readers) > self._prune_above:
            self._readers = {
                each for each in self._readers if each.is_between_items or each.is_running
            }
            self._prune_above = 2 * len(self._readers)

    def leave(self, readers: list[Reader]) -> None:
        for reader in readers:
            self._update_calls[reader] -= 1
            if not self._update_calls[reader]:
                del self._update_calls[reader]

    def are_reading(self) -> bool:
        """Return whether an update has to wait before it writes.

        A generator between its items is not awaited, since it may need the updating thread.
        """
        if self._has_lost_patience and not self._have_calls_overlapped:
            return False
        return bool(self._list_reading())

    def _list_reading(self) -> list[Reader]:
        return [
            reader
            for reader in self._readers.copy()
            if reader.is_running and reader not in self._update_calls
        ]

    def warn_of_overtaken_reader(self) -> None:
        """Warn once if an update is about to write although a reader has not ended."""
        for reader in self._readers.copy():
            if self._has_warned or reader.handler is None or reader in self._update_calls:
                continue
            if reader.is_between_items:
                advice = "A plain generator is not awaited: make it an `async def`"
            elif reader.is_running:
                advice = (
                    f"A request has taken over {_PATIENCE_S:g} s, and none is awaited from now on: "
                    "let long requests update between their turns"
                )
            else:
                continue
            self._has_warned = True
            logger.warning(
                "the weights %r are replaced while %s() still runs. Unless a lock of yours guards "
                "the model, its result mixes two versions. %s",
                self._name,
                reader.handler.method.name,
                advice,
            )

    def wait(self, waiter: UpdateWaiter) -> None:
        """Wait until an update may write."""
        started_at = time.monotonic()
        with waits.Wait(lambda: [OpenWait("other", self._subject)]):
            while self.are_reading():
                if waiter.seconds_left == 0:
                    reason = f"timed out after {waiter.waited_s:.1f} s: waiting for {self._subject}"
                    raise Timeout(reason, waiter.waited_s)
                waiter.sleep(_POLL_INTERVAL_S)
                waiter.check_give_way()
                if time.monotonic() - started_at > _PATIENCE_S and not self._has_lost_patience:
                    readers = self._list_reading()
                    self._has_lost_patience = any(reader.may_wait_for_lock for reader in readers)
