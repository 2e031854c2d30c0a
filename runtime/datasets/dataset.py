"""`ShardedDataset` and `loader`: a registered dataset for torch."""

from __future__ import annotations

import logging
import random
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from copy import copy
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate, get_worker_info

from runtime import config
from runtime.datasets.cursors import Cursor, Ordered, Task, make_cursor
from runtime.datasets.offload import DataLoaderIter
from runtime.datasets.pipeline import Marked, Reader, Stage, items
from runtime.datasets.registry import DatasetRegistry, look_up
from runtime.errors import MisuseError
from runtime.given import whole

log = logging.getLogger(__name__)

_MOST_WORKERS = 256
_EPOCH, _POSITION, _TAKEN, _USE, _FINISHED = range(5)
"""Places in the shared memory. From `_FINISHED` on, each worker has one: the epoch that it has finished, plus one."""
_READING, _READ = 1, 2
"""Values at `_USE`: workers are within an epoch, or have read one to its end. 0: none has begun."""


class _Progress:
    """A cursor, shared by a dataset and all that are derived from it, and the one pipeline that reads from it.

    The workers of a plain `DataLoader` have copies. For them the cursor is mirrored in shared memory."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor, self._reading = cursor, weakref.WeakSet[Any]()
        self._shared = torch.zeros(_FINISHED + _MOST_WORKERS, dtype=torch.int64, device="cpu")
        self._shared.share_memory_()  # type: ignore[no-untyped-call]
        self._stages: object = None
        self._own_state: Mapping[str, Any] | None = None
        self._publish()

    def __getstate__(self) -> dict[str, Any]:
        cursor = copy(self._cursor)
        cursor.dataset = replace(cursor.dataset, link=None)  # type: ignore[arg-type]
        return vars(self) | {"_cursor": cursor, "_reading": None, "_stages": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _reading=weakref.WeakSet())

    @property
    def cursor(self) -> Cursor:
        if (
            self._shared[_USE]
            and (epoch := int(self._shared[_EPOCH])) != self._cursor.epoch
            and get_worker_info() is None
        ):
            self._cursor.go(epoch)
        if not self._reading:
            self._leave_spent_epoch()
        return self._cursor

    def _leave_spent_epoch(self) -> None:
        """A loop that counts its batches, or `zip`, stops before it is told of the end. The next would be empty."""
        if self._cursor.is_spent() and not self._shared[_USE] and get_worker_info() is None:
            self._cursor.next_epoch()
            self._publish()

    def _publish(self) -> None:
        where = self._cursor.where() if isinstance(self._cursor, Ordered) else (0, 0)
        self._shared.numpy()[:] = [self._cursor.epoch, *where, *[0] * (1 + _MOST_WORKERS)]

    def move(self, change: Callable[[Cursor], object] = lambda cursor: None) -> None:
        """End what reads ahead, give the leases back, and let `change` set the cursor."""
        for source in list(self._reading):
            source.close()
        self.cursor.release()
        self._cursor.jumps += 1
        change(self._cursor)
        self._publish()

    def state(self) -> dict[str, Any]:
        if get_worker_info() is not None:  # torchdata's StatefulDataLoader asks each worker
            return {"worker": self._own_state or {}}
        if self._shared[_USE]:
            raise MisuseError(
                "the workers of a plain DataLoader do not tell how far they are: use runtime.data.loader(dataset, num_workers=...)"
            )
        if self._cursor.mode == "dynamic":  # or a rank that waits for our shards could not join in
            self.move()
        return self.cursor.state()

    def load(self, state: Mapping[str, Any]) -> None:
        if get_worker_info() is not None:
            self._own_state = state["worker"] and {**state["worker"], "resumes": True}
        elif self._shared[_USE] == _READING:
            raise MisuseError(
                "the workers of a plain DataLoader have read ahead: load before iter(), or use runtime.data.loader(dataset, ...)"
            )
        else:
            self.move(lambda cursor: cursor.load(state))

    def epoch_of(
        self, read: Callable[[Cursor], Marked], in_step: bool, stages: object
    ) -> Iterator[Any]:
        """The rest of the epoch. It begins again wherever the cursor is set to."""
        if self._reading and self._stages != stages:
            raise MisuseError(
                "two loops read from one position: make a ShardedDataset for each, and call map or filter on that"
            )
        self._stages = stages
        self._leave_spent_epoch()
        while True:
            self.move()
            cursor, jumps = self._cursor, self._cursor.jumps
            with closing(read(cursor)) as source:
                self._reading.add(source)
                for mark, item in source:
                    cursor.mark = mark
                    cursor.in_step &= in_step
                    yield item
                    cursor.acknowledge()
            if cursor.jumps == jumps and cursor.finish():
                return self._publish()

    def in_worker(
        self, read: Callable[[Iterator[Task]], Marked], size: int | None, worker: int, workers: int
    ) -> Iterator[Any]:
        """In a worker of a plain `DataLoader`: the workers take turns by step."""
        if not isinstance(cursor := self._cursor, Ordered) or workers > _MOST_WORKERS:
            raise MisuseError(
                "the workers of a plain DataLoader cannot lease shards: use runtime.data.loader(dataset, num_workers=...)"
            )
        shared, own = self._shared.numpy(), self._own_state or {}
        begin, done = (
            (own["begin"], own["done"]) if own.get("resumes") else (shared[:_USE].tolist(), 0)
        )
        epoch = begin[_EPOCH]
        cursor.epoch, cursor.begin, cursor.mark = epoch, (begin[_POSITION], begin[_TAKEN]), None
        shared[_USE], finished = _READING, shared[_FINISHED:][:workers]
        finished[worker] = 0
        self._own_state = {"begin": begin, "done": done}

        def share() -> Iterator[Any]:
            tasks = islice(cursor.tasks(size), worker, None, workers)
            for (_, position), item in read(
                task._replace(start=max(task.start, done)) for task in tasks if task.end > done
            ):
                self._own_state = {"begin": begin, "done": position}
                yield item
            finished[worker] = epoch + 1
            if all(finished == epoch + 1):  # the loop may not have consumed it all yet
                shared[:_FINISHED] = epoch + 1, 0, 0, _READ

        return share()


class ShardedDataset(IterableDataset[Any]):
    """This rank's samples of a registered dataset. A loop goes on where the last one stopped, to the end of the epoch.

    "ordered": each step takes the next `batch_size` samples for all ranks together, in an order that does not depend on
    their number; options `drop_last`, and `rank`, `world_size` of the data-parallel group. "dynamic": ranks lease shards as
    they need them, and `batch_size` is one rank's; option `alone`. `mix`: how many shards are shuffled together."""

    def __init__(
        self,
        dataset_id: str,
        epoch: int | None = None,
        mode: str = "ordered",
        *,
        batch_size: int | None = None,
        mix: int = 16,
        registry: DatasetRegistry | None = None,
        **options: Any,
    ) -> None:
        dataset, ordered = look_up(dataset_id, registry), mode == "ordered"
        mix = whole("mix", mix, 1) if ordered and dataset.index.seed is not None else 1
        self._size = None if batch_size is None else whole("batch_size", batch_size, 1)
        self._progress = _Progress(make_cursor(dataset, mode, epoch, mix, options))
        ahead = config.read_config().dataset.prefetch_shards if ordered else 0
        self._reader = Reader(dataset.index.scanned(), mix, ahead)
        self._stages: tuple[Stage, ...] = ()

    def map(self, function: Callable[[Any], Any]) -> ShardedDataset:
        """A dataset of `function(item)`. As with the next three, nothing is read yet, and both have one position."""
        return self._then("map", function)

    def filter(self, function: Callable[[Any], object]) -> ShardedDataset:
        """Of the items for which `function` is true."""
        return self._then("filter", function)

    def batch(self, size: int, drop_last: bool = False) -> ShardedDataset:
        """Of lists of so many items."""
        return self._then("batch", (whole("size", size, 1), drop_last))

    def prefetch(self, count: int) -> ShardedDataset:
        """A thread keeps so many items ready."""
        return self._then("prefetch", whole("count", count, 1))

    @property
    def epoch(self) -> int:
        """That of the loop that is under way, or else of the next."""
        return self._progress.cursor.epoch

    def set_epoch(self, epoch: int) -> None:
        """Go to the beginning of another epoch. The current one keeps its position, so this may follow a resume."""
        if (epoch := whole("epoch", epoch, 0)) != self.epoch:
            if epoch < self.epoch == self._progress.cursor.resumed:
                log.warning(
                    "set_epoch(%d) leaves the restored position in epoch %d: loop from dataset.epoch on",
                    epoch,
                    self.epoch,
                )
            self._progress.move(lambda cursor: cursor.go(epoch))

    def state_dict(self) -> dict[str, Any]:
        """The position after the last item that the loop has got. In dynamic mode all ranks call it, unless `alone=True`."""
        return self._progress.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from there, also in a loop that is under way. In dynamic mode all ranks call it."""
        self._progress.load(state)

    def reset(self) -> None:
        """Go back to the beginning of epoch 0, as `load_state_dict` would."""
        self._progress.move(lambda cursor: cursor.reset())

    def close(self) -> None:
        """After a `break` in dynamic mode: give back what is leased and not consumed, so that the others can finish."""
        self._progress.move()

    def __iter__(self) -> Iterator[Any]:
        def read(tasks: Iterator[Task]) -> Marked:
            return items(self._reader, tasks, self._stages)

        if worker := get_worker_info():
            return self._progress.in_worker(read, self._size, worker.id, worker.num_workers)
        in_step = (
            "filter" not in dict(self._stages)
            and not (self._size or 0) % self._progress.cursor.world
        )
        return self._progress.epoch_of(
            lambda cursor: read(cursor.tasks(self._size)), in_step, self._stages
        )

    def _then(self, kind: str, given: Any) -> ShardedDataset:
        derived = copy(self)
        derived._stages = (*self._stages, (kind, given))
        return derived


class _Batches(Dataset[Any]):
    """Gives a task's batch. It has no state, so any process can do any task."""

    def __init__(
        self, reader: Reader, stages: Sequence[Stage], collate: Callable[[list[Any]], Any]
    ) -> None:
        self._reader, self._stages, self._collate = reader, stages, collate
        self._seed = torch.initial_seed()

    def __getitem__(self, task: Task) -> tuple[Task, Any]:
        if get_worker_info():  # what is drawn by chance is the same after a resume
            seed = hash((self._seed, task.epoch, task.start)) % 2**32
            for seed_with in (torch.default_generator.manual_seed, random.seed, np.random.seed):
                seed_with(seed)
        batch, batched = self._reader.read(task), False
        for kind, given in self._stages:
            if kind == "batch":
                batch, batched = [batch] if batch else [], True
            elif kind == "map":
                batch = [given(item) for item in batch]
            elif kind == "filter":
                batch = [item for item in batch if given(item)]
        return task, batch and self._collate(batch[0] if batched else batch)


class _Tasks:
    """The sampler, which runs in the training process."""

    def __init__(self, cursor: Cursor, size: int) -> None:
        self._cursor, self._size = cursor, size

    def __iter__(self) -> Iterator[Task]:
        return self._cursor.tasks(self._size)


def _as_it_is(value: Any) -> Any:
    return value


class _Loader(DataLoader[Any]):
    def __init__(
        self,
        dataset: ShardedDataset,
        size: int,
        collate: Callable[[list[Any]], Any],
        options: dict[str, Any],
    ) -> None:
        super().__init__(dataset, batch_size=None, **options)
        self._progress, self._size, self._stages = dataset._progress, size, dataset._stages
        # With a generator of its own, a resumed loop draws nothing from torch's, which the checkpoint has restored.
        options |= {
            "sampler": _Tasks(self._progress.cursor, size),
            "generator": self.generator or torch.Generator(),
        }
        inner = DataLoader(
            _Batches(dataset._reader, dataset._stages, collate),
            None,
            collate_fn=_as_it_is,
            **options,
        )
        self._inner = (
            DataLoaderIter(inner, self.num_workers, self.prefetch_factor or 2)
            if self.num_workers
            else inner
        )

    def __iter__(self) -> Any:
        def read(cursor: Cursor) -> Marked:
            for task, batch in self._inner:
                yield (task, task.end), batch

        return self._progress.epoch_of(read, True, self._stages)

    def __len__(self) -> int:
        if not isinstance(cursor := self._progress.cursor, Ordered):
            raise TypeError("in dynamic mode nobody knows how many batches a rank gets")
        return len(cursor.steps(0, self._size)[0])

    def state_dict(self) -> dict[str, Any]:
        return self._progress.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._progress.load(state)


def loader(
    dataset: ShardedDataset,
    batch_size: int | None = None,
    *,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    **options: Any,
) -> DataLoader[Any]:
    """A `DataLoader` that gives each rank one batch for each step, and whose `state_dict` is exact with any `num_workers`.

    The size is said once: for all ranks by the dataset's `batch_size`, or for each by `batch_size` here or by `.batch(n)`.
    A filter makes batches smaller, down to `[]`. `options` are those of `DataLoader`."""
    if not isinstance(dataset, ShardedDataset):
        raise MisuseError(f"loader() takes a ShardedDataset, not {type(dataset).__name__}")
    batches = [given for kind, given in dataset._stages if kind == "batch"]
    if any(
        options.get(name) for name in ("shuffle", "sampler", "batch_sampler", "drop_last")
    ) or any(drops for _, drops in batches):
        raise MisuseError(
            "with loader(), drop_last= goes to ShardedDataset() and shuffle= to register(); there is no sampler"
        )
    each = [size for size, _ in batches] + (
        [] if batch_size is None else [whole("batch_size", batch_size, 1)]
    )
    world = dataset._progress.cursor.world
    sizes = {size * world for size in each} | ({dataset._size} if dataset._size else set())
    if len(sizes) > 1 or len(each) > 1:
        raise MisuseError(
            "say the batch size once: ShardedDataset(batch_size=) for all ranks, or loader(batch_size=) or .batch() for each"
        )
    return _Loader(
        dataset,
        min(sizes, default=world),
        collate_fn or (_as_it_is if batches else default_collate),
        options,
    )
