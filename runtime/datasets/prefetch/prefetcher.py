"""Pass a loader's batches through the program's prefetcher, and track which ones have come out."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain, islice
from typing import Any

from runtime.base.hashing import stable_hash
from runtime.base.tensors.generators import fork_global_generators, seed_global_generators
from runtime.datasets.cursors import Cursor, ReadTask
from runtime.errors import MisuseError

Prefetcher = Callable[[Iterator[Any]], Iterable[Any]]
TaskBatches = Iterator[tuple[ReadTask, Any]]


class PrefetchedBatches:
    """One loop's batches. The prefetcher may take them on a thread of its own."""

    def __init__(self, batches: TaskBatches, cursor: Cursor, seed: int) -> None:
        self._batches = batches
        self._seed = (seed, cursor.rank, cursor.epoch)
        self._position = cursor.get_bookmark().position[0]
        self._is_ordered = cursor.mode == "ordered"
        self._held_tasks = deque[ReadTask]()
        self._error: Exception | None = None
        self._lock = threading.Lock()
        self._loop_thread = threading.current_thread()
        self._forked_generators = ExitStack()

    def pass_through(self, prefetcher: Prefetcher) -> TaskBatches:
        """Yield what the prefetcher gives, each with the task of the oldest batch that it holds."""
        fed = self._feed()
        try:
            # Take the first batch here, since some prefetchers fail on an empty epoch.
            first = list(islice(fed, 1))
            for batch in prefetcher(chain(first, fed)) if first else ():
                if not self._held_tasks:
                    raise MisuseError("the prefetcher has given more batches than it has taken")
                self._forked_generators.close()
                yield self._held_tasks.popleft(), batch
            if self._held_tasks or list(islice(fed, 1)):
                raise MisuseError("the prefetcher must give one batch for each of the loader's")
        finally:
            self._forked_generators.close()
            # Cut off a thread that outlives the loop, or it would take the next loop's batches.
            with self._lock:
                self._batches = iter(())
        if self._error is not None:
            raise self._error

    def _feed(self) -> Iterator[Any]:
        """Yield the batches. Keep an error until the batches before it have come out."""
        while True:
            # Seed the generators for each batch, as a worker does. A resume makes the held batches
            # again, and would otherwise draw other numbers for them and for the training.
            if threading.current_thread() is self._loop_thread:
                self._forked_generators.enter_context(fork_global_generators())
                seed_global_generators([stable_hash(f"{self._seed} {self._position}")] * 3)
            try:
                with self._lock:
                    task, batch = next(self._batches)
            except StopIteration:
                return
            except Exception as error:  # noqa: BLE001 - `pass_through` raises it
                self._error = error
                return
            self._position = task.last if self._is_ordered else task.end
            self._held_tasks.append(task)
            yield batch
