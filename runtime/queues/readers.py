"""Remember which threads and tasks read a queue, since a job's end waits until they are done.

A reader is done with a queue's items when it has ended, or while it asks another queue for more.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from typing import Any

from runtime.base import waits
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.calls.loops import user_loop
from runtime.calls.loops.user_loop import PoolWork
from runtime.queues.request import PendingRequest

_Reader = asyncio.Task[Any] | threading.Thread | PoolWork

_last_gets = weakref.WeakKeyDictionary[_Reader, weakref.ref[PendingRequest[Any]]]()
"""Each reader's last get from any queue. The reference is weak, since the answer holds items."""


class QueueReaders:
    """The threads and tasks that have read one queue outside of handlers."""

    def __init__(self) -> None:
        self._readers = weakref.WeakKeyDictionary[_Reader, None]()
        self.are_daemons = True
        """Whether only daemon threads have read."""

    def note_get(self, get: PendingRequest[Any]) -> None:
        """Note that the calling thread or task asks the queue for items."""
        loop = find_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        reader = task or user_loop.find_pool_work() or threading.current_thread()
        self._add(reader, get)
        if isinstance(reader, PoolWork) and reader.task is not None:
            self._add(reader.task, get)  # The task goes on with the items.

    def _add(self, reader: _Reader, get: PendingRequest[Any]) -> None:
        _last_gets[reader] = weakref.ref(get)
        self._readers[reader] = None
        self.are_daemons &= isinstance(reader, threading.Thread) and reader.daemon

    def may_use_items(self, client: object) -> bool:
        """Return whether this process may still work on what it has got through `client`."""
        living = self.list_living()
        if not living:
            return waits.runs_program_or_handler()  # The readers may have passed the items on.
        return not all(_asks_other_queue(reader, client) for reader in living)

    def has_joined_thread(self) -> bool:
        """Return whether a thread reads that Python joins, so that a stop cannot end the worker."""
        threads = [each for each in self.list_living() if isinstance(each, threading.Thread)]
        return any(not each.daemon and each is not threading.main_thread() for each in threads)

    def list_living(self) -> list[_Reader]:
        # Go through `keyrefs`, which is a snapshot, since other threads may add readers meanwhile.
        readers = [reference() for reference in self._readers.keyrefs()]
        return [reader for reader in readers if reader is not None and _is_alive(reader)]


def _is_alive(reader: _Reader) -> bool:
    if reader is threading.main_thread():
        return not waits.main_thread.only_serves
    if isinstance(reader, threading.Thread):
        return reader.is_alive()
    if isinstance(reader, PoolWork):
        return not reader.has_ended
    return not reader.done()


def _asks_other_queue(reader: _Reader, client: object) -> bool:
    # Leave an open get from this very queue to the owner to judge. Its answer may be on the way,
    # with further items or with the queue's end, after which the reader writes its results.
    get = _last_gets[reader]()
    return get is not None and get.client is not client and not get.future.done()
