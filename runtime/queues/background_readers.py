"""Remember which tasks and threads read a queue, since a job's end waits while they are at work."""

from __future__ import annotations

import asyncio
import threading
import weakref
from typing import Any

from runtime.base.concurrency.running_loop import find_running_loop
from runtime.calls.loops import user_loop
from runtime.calls.loops.user_loop import PoolWork

_Reader = asyncio.Task[Any] | threading.Thread | PoolWork

_last_queues = weakref.WeakKeyDictionary[_Reader, str]()
"""The queue that each reader has last asked for items. It has finished with any earlier one."""


def note_get(queue_name: str) -> None:
    """Note that the calling task or thread asks a queue for items."""
    loop = find_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    reader = task or user_loop.find_pool_work() or threading.current_thread()
    _last_queues[reader] = queue_name
    if isinstance(reader, PoolWork) and reader.task is not None:
        _last_queues[reader.task] = queue_name  # The task goes on with the items.


def is_any_at_work(queue_name: str) -> bool:
    """Return whether a task, or a thread other than the main one, may still use a queue's items."""
    # Go through `keyrefs`, which is a snapshot, since other threads may add readers meanwhile.
    for reference in _last_queues.keyrefs():
        reader = reference()
        if reader is not None and _last_queues[reader] == queue_name and _is_at_work(reader):
            return True
    return False


def _is_at_work(reader: _Reader) -> bool:
    if isinstance(reader, threading.Thread):
        return reader.is_alive() and reader is not threading.main_thread()
    if isinstance(reader, PoolWork):
        return not reader.has_ended
    return not reader.done()
