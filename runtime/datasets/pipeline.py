"""From tasks to items: reads the samples at some positions, and runs the stages on them. Each item carries its mark."""

from __future__ import annotations

import os
import threading
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing
from itertools import chain, islice
from queue import SimpleQueue
from typing import Any

from runtime import gpu
from runtime.checkpoint.lane import Lane, side_by_side
from runtime.datasets.cursors import Task
from runtime.datasets.formats import FORMATS
from runtime.datasets.index import Index
from runtime.datasets.order import shuffled
from runtime.errors import DatasetError

Marked = Generator[tuple[tuple[Task, int], Any], None, None]
Stage = tuple[str, Any]
"""The name of a method of `ShardedDataset`, and its argument."""


class Reader:
    """Keeps the records of `mix` shards, which are shuffled together, and fetches `ahead` more from S3 meanwhile."""

    def __init__(self, index: Index, mix: int, ahead: int) -> None:
        self._index, self._mix, self._ahead = index, mix, ahead
        self._remote = index.files[0].startswith("s3://")
        self._order = 0, index.order(0)
        self._group: tuple[Any, list[Any], Sequence[int]] = None, [], ()
        """The shards that are held: (epoch, first place), their records, and the order of these."""
        self._coming: dict[tuple[int, int], Future[list[Any]]] = {}
        """By process and shard: a forked child has none of its parent's threads."""

    def __reduce__(self) -> tuple[Any, ...]:
        return Reader, (self._index, self._mix, self._ahead)

    def read(self, task: Task) -> list[Any]:
        if self._order[0] != task.epoch:
            self._order = task.epoch, self._index.order(task.epoch)
        samples, decode = list[Any](), FORMATS[self._index.format].decode
        for first, start, end in self._order[1].runs(task.start, task.end, self._mix):
            if self._group[0] != (task.epoch, first):
                self._load(task.epoch, first)
            try:
                samples += map(decode, map(self._group[1].__getitem__, self._group[2][start:end]))
            except ValueError as error:
                raise DatasetError(
                    f"a sample cannot be decoded: {error}. If a file was edited, registering it under a new id names the row"
                ) from None
        return samples

    def _load(self, epoch: int, first: int) -> None:
        self._group = None, [], ()  # frees the memory first
        shards = self._order[1].shards[first : first + self._mix + self._ahead]
        now = shards[: self._mix]
        parts = side_by_side(self._records, now, 8) if self._remote else map(self._records, now)
        records = list(chain.from_iterable(parts))
        order = shuffled(len(records), self._index.seed, epoch, first)
        self._group = (epoch, first), records, order
        later = [(os.getpid(), shard) for shard in shards[self._mix :] if self._remote]
        self._coming = {
            key: self._coming.get(key) or Lane("shard").submit(self._index.records, key[1])
            for key in later
        }

    def _records(self, shard: int) -> list[Any]:
        coming = self._coming.pop((os.getpid(), shard), None)
        return coming.result() if coming else self._index.records(shard)


def items(reader: Reader, tasks: Iterable[Task], stages: Sequence[Stage]) -> Marked:
    if not stages:
        for task in tasks:
            for position, sample in enumerate(reader.read(task), task.start + 1):
                yield (task, position), sample
        return
    kind, given = stages[-1]
    with closing(items(reader, tasks, stages[:-1])) as source:
        if kind == "map":
            yield from ((mark, given(item)) for mark, item in source)
        elif kind == "filter":
            yield from (pair for pair in source if given(pair[1]))
        elif kind == "batch":
            yield from _batches(source, *given)
        else:
            yield from _prefetched(source, given)


def _batches(source: Marked, size: int, drop_last: bool) -> Marked:
    while len(some := list(islice(source, size))) >= (size if drop_last else 1):
        yield some[-1][0], [item for _, item in some]


def _prefetched(source: Iterator[Any], count: int) -> Marked:
    made, wanted, stopped = SimpleQueue[Any](), threading.Semaphore(count), threading.Event()

    def make() -> None:
        try:
            while wanted.acquire() and not stopped.is_set():
                made.put(next(source))
        except BaseException as error:  # noqa: BLE001 - the consumer raises it
            made.put(error)

    thread = threading.Thread(
        target=gpu.bind_to_current(make), name="runtime-prefetch", daemon=True
    )
    thread.start()
    try:
        while not isinstance(pair := made.get(), BaseException):
            wanted.release()
            yield pair
        if not isinstance(pair, StopIteration):
            raise pair
    finally:
        stopped.set()
        wanted.release()
        if thread is not threading.current_thread() and threading.main_thread().is_alive():
            thread.join()  # it must take no lease from now on
