"""Find the futures that have travelled by their ids, and notice when they are collected."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from runtime.base.concurrency.threads import start_daemon
from runtime.calls.future import Future
from runtime.calls.loops.mailbox import Mailbox
from runtime.errors import Closed

logger = logging.getLogger(__name__)

_WeakFuture = weakref.ref[Future[Any]]


class FutureTable:
    """The futures that this process has sent or received. It keeps none of them alive.

    `on_collected(ids)` is called on the peer loop for those that are gone. Any thread may use it.
    """

    def __init__(self, mailbox: Mailbox, on_collected: Callable[[list[str]], None]) -> None:
        self._mailbox = mailbox
        self._on_collected = on_collected
        self._futures: dict[str, _WeakFuture] = {}
        self._callbacks: dict[int, tuple[_WeakFuture, Callable[[], object]]] = {}
        """Each weak reference with its callback. The key is its `id`, since two may be equal."""
        self._collected: SimpleQueue[_WeakFuture | None] = SimpleQueue()
        """The weak references whose futures are gone. A None ends the thread that reads them."""
        self._collected_ids: list[str] = []
        self._has_thread = False

    def find(self, future_id: str) -> Future[Any] | None:
        """Return the future with this id, or None if this process has none."""
        weak_ref = self._futures.get(future_id)
        return None if weak_ref is None else weak_ref()

    def add(self, future: Future[Any]) -> None:
        """Enter `future`, unless it is there already."""
        if self.find(future.id) is None:
            self._futures[future.id] = weakref.ref(future)
            self.watch(future, partial(self._remove, future.id))

    def watch(self, future: Future[Any], callback: Callable[[], object]) -> None:
        """Call `callback` on the peer loop when `future` has been collected."""
        # Use the queue's `put` as the callback, since it runs no Python code and takes no lock. The
        # garbage collector can therefore call it anywhere, and it cannot swallow an exception from
        # a signal handler, such as KeyboardInterrupt.
        weak_ref = weakref.ref(future, self._collected.put)
        self._callbacks[id(weak_ref)] = (weak_ref, callback)
        if not self._has_thread:
            # If no thread can be started now, the next future tries again.
            with suppress(RuntimeError):
                start_daemon("runtime-futures", self._forward_collected)
                self._has_thread = True

    def close(self) -> None:
        """End the thread."""
        self._collected.put(None)

    def _forward_collected(self) -> None:
        """Pass the weak references of collected futures to the peer loop, many at a time."""
        with suppress(Closed):
            while True:
                weak_refs = [self._collected.get()]
                while not self._collected.empty():
                    weak_refs.append(self._collected.get())
                if any(weak_ref is None for weak_ref in weak_refs):
                    return
                self._mailbox.post(self._run_callbacks, weak_refs)

    def _run_callbacks(self, weak_refs: list[_WeakFuture]) -> None:
        for weak_ref in weak_refs:
            _, callback = self._callbacks.pop(id(weak_ref))
            try:
                callback()
            except Exception:  # One failure must not keep the other futures from being released.
                logger.exception("%r failed after the release of its future", callback)
        future_ids = self._collected_ids
        self._collected_ids = []
        self._on_collected(future_ids)

    def _remove(self, future_id: str) -> None:
        # Keep the entry if it is alive again. A borrowed future with the same id may have arrived
        # since the old object was collected.
        if future_id in self._futures and self.find(future_id) is None:
            del self._futures[future_id]
            self._collected_ids.append(future_id)
