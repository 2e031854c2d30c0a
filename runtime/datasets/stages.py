"""Run `map`, `filter`, `batch` and `prefetch` on the samples of a source.

Each item carries its *mark*: the task that it comes from, and the position after it.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from queue import SimpleQueue
from typing import Any

from runtime.base import gpu, waits
from runtime.base.concurrency.threads import start_daemon
from runtime.base.wait_records import OpenWait
from runtime.datasets.cursors import ReadTask
from runtime.datasets.source import SampleSource

MarkedItems = Generator[tuple[tuple[ReadTask, int], Any], None, None]
"""A generator of items, each with its mark: the task that it comes from, and the next position."""
Stage = tuple[str, Any]
"""The name of a method of `ShardedDataset`, and its argument."""


def read_items(
    source: SampleSource, tasks: Iterable[ReadTask], stages: Sequence[Stage]
) -> MarkedItems:
    """Yield what the last stage makes of the samples of `tasks`."""
    if not stages:
        for task in tasks:
            samples = source.read(task.epoch, range(task.start, task.end))
            for position, sample in enumerate(samples, task.start + 1):
                yield (task, position), sample
        return

    kind, argument = stages[-1]
    with closing(read_items(source, tasks, stages[:-1])) as items:
        if kind == "map":
            yield from ((mark, argument(item)) for mark, item in items)
        elif kind == "filter":
            yield from ((mark, item) for mark, item in items if argument(item))
        elif kind == "batch":
            yield from _batch(items, *argument)
        else:
            yield from _prefetch(items, argument)


def _batch(items: MarkedItems, size: int, drop_last: bool) -> MarkedItems:
    """Yield lists of `size` items, each with the read position (mark) of its last item."""
    smallest = size if drop_last else 1
    while True:
        taken = list(islice(items, size))
        if len(taken) < smallest:
            return
        last_mark, _ = taken[-1]
        yield last_mark, [item for _, item in taken]


def _prefetch(items: Iterator[Any], count: int) -> MarkedItems:
    """Yield `items`, while a thread keeps up to `count` of them ready."""
    ready = SimpleQueue[Any]()
    free_slots = threading.Semaphore(count)
    stopped = threading.Event()

    def fill() -> None:
        try:
            with waits.in_background():
                while free_slots.acquire() and not stopped.is_set():
                    ready.put(next(items))
        except BaseException as error:  # noqa: BLE001 - the consumer raises it
            ready.put(error)

    def take() -> Any:
        if not ready.empty():
            return ready.get()
        with waits.Wait(partial(_list_awaited_by_prefetch, thread)):
            return ready.get()

    thread = start_daemon("runtime-prefetch", gpu.bind_to_current(fill))
    try:
        while not isinstance(result := take(), BaseException):
            free_slots.release()
            yield result
        if not isinstance(result, StopIteration):
            raise result
    finally:
        stopped.set()
        free_slots.release()
        if thread is not threading.current_thread() and threading.main_thread().is_alive():
            # Wait for the thread, so that it leases no further shard after the loop has ended.
            thread.join()


def _list_awaited_by_prefetch(thread: threading.Thread) -> list[OpenWait]:
    """Describe a wait for the prefetching `thread`, by what that waits for if it does."""
    assert thread.ident is not None
    awaited = waits.list_awaited_in_background(thread.ident)
    return awaited or [OpenWait("other", "the next item of a dataset's prefetch()")]
