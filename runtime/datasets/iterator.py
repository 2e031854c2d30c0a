"""Provide `ShardIterator`, for programs that read or acknowledge their shards themselves."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple, Self

from runtime.base import waits
from runtime.base.checks import check_int
from runtime.base.pickles import pickle_by_public_name
from runtime.control.shard_leases.messages import (
    ClearPositions,
    CommitPosition,
    GetCommittedPosition,
    ShardLease,
    WaitForFreeShard,
)
from runtime.datasets.cursors import OrderedCursor, ReadTask
from runtime.datasets.file_source import FileSource
from runtime.datasets.leases import DynamicCursor
from runtime.datasets.opening import make_cursor
from runtime.datasets.registry import DatasetRegistry, ShardAssignment, look_up
from runtime.datasets.samples import SampleReader
from runtime.errors import LeaseLost, MisuseError


@pickle_by_public_name
class Shard(NamedTuple):
    """A shard, or a slice of one, as in `ShardAssignment`.

    In ordered mode, `position` is the step, counted from 0 in each epoch. In dynamic mode,
    `position` is the shard's index in the epoch's order.
    """

    shard_id: int
    file_paths: list[str]
    start_sample: int
    end_sample: int
    position: int


class ShardIterator:
    """Yields `Shard`s to `for` or `async for`.

    Each loop reads one epoch, whose number is the attribute `epoch`. "ordered" mode yields this
    rank's slice of each global batch of `batch_size`, split at shard boundaries. "dynamic" mode
    leases whole shards until `ack`, and the loop ends once all readers have acknowledged their
    shards.

    `options`, `state_dict`, `load_state_dict`, `reset` and `close` work as in `ShardedDataset`. In
    dynamic mode, the state holds the acknowledged shards, and an exiting reader releases its
    unacknowledged shards. Loading a state invalidates earlier leases. All readers share the shards,
    so if two roles each need all samples, register the files under a second id. Give each task or
    thread its own iterator.
    """

    def __init__(
        self,
        dataset_id: str,
        epoch: int | None = None,
        mode: str = "ordered",
        *,
        batch_size: int | None = None,
        registry: DatasetRegistry | None = None,
        **options: Any,
    ) -> None:
        self._dataset = look_up(dataset_id, registry)
        # No sample is read from this source. The cursor uses it for the dataset's length, and to
        # describe the dataset in a saved position. There, `mix=0` says that no shards are mixed.
        source = FileSource(dataset_id, self._dataset.index, mix=0)
        self._cursor = make_cursor(source, self._dataset, mode, epoch, options)
        self._index = self._dataset.index
        if (batch_size is None) == (mode == "ordered"):
            raise MisuseError(
                "ordered mode needs batch_size=, the global batch size. Dynamic mode yields whole "
                "shards, and takes no batch_size="
            )
        self._size = 1 if batch_size is None else check_int("batch_size", batch_size, 1)
        self._slices: Iterator[Shard] | None = None
        self._last: ReadTask | None = None
        self._leasing: Future[ShardLease | None] | None = None
        """The request for a lease. It outlives a cancelled `async for`, or its shard were lost."""
        self._reader: SampleReader | None = None
        self._read_shard: int | None = None
        self._skip_committed_steps()

    @property
    def epoch(self) -> int:
        """Return the epoch of the running loop, or of the next loop if none is running."""
        return self._cursor.epoch

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> Shard:
        if isinstance(self._cursor, DynamicCursor):
            shard = self._lease_next_shard(self._cursor)
        else:
            self._slices = self._slices or self._yield_step_slices()
            shard = next(self._slices, None)
        if shard is not None:
            return shard

        self._slices = None
        self._cursor.go_to_next_epoch()
        self._skip_committed_steps()
        raise StopIteration

    async def __anext__(self) -> Shard:
        if not isinstance(self._cursor, DynamicCursor):
            shard = next(self, None)
            if shard is None:
                raise StopAsyncIteration
            return shard

        while True:
            if self._leasing is None:
                self._leasing = self._dataset.link.submit(self._cursor.make_lease_request())
            # Unlike awaiting the future, `wait` does not cancel it when this task is cancelled.
            await asyncio.wait({asyncio.wrap_future(self._leasing)})
            leasing = self._leasing
            self._leasing = None
            lease = leasing.result()
            if lease is not None:
                return self._note_lease(lease)

            has_free_shard = self._dataset.submit(WaitForFreeShard, epoch=self.epoch)
            list_awaited = WaitForFreeShard(self.epoch, dataset=self._dataset.name).list_awaited
            with waits.Wait(list_awaited, is_task=True):
                is_shard_free = await asyncio.wrap_future(has_free_shard)
            if not is_shard_free:
                self._cursor.go_to_next_epoch()
                raise StopAsyncIteration

    def read(self, shard: Shard | ShardAssignment) -> list[Any]:
        """Return a shard's samples, in the order of the files."""
        if self._reader is None:
            self._index = self._index.scan()
            self._reader = SampleReader(self._index)
        samples = self._index.find_samples(shard.shard_id)
        if shard.shard_id != self._read_shard:
            self._read_shard = shard.shard_id
            self._reader.expect([samples])
        start = shard.start_sample - samples.start
        end = shard.end_sample - samples.start
        return self._reader.read(samples[start:end])

    def ack(self, shard: Shard | None = None) -> None:
        """Acknowledge that a shard is consumed. `shard` defaults to the last shard yielded.

        Raises `LeaseLost` if `reset` or `load_state_dict` has rewound the dataset meanwhile.
        """
        cursor = self._cursor
        if not isinstance(cursor, DynamicCursor):
            raise MisuseError(
                "ack() is for dynamic mode. In ordered mode, call step_committed() or save a "
                "checkpoint"
            )
        for task in list(cursor.leases):
            if self._make_leased_shard(task) == shard or (shard is None and task == self._last):
                cursor.acknowledge_shard(task)
                return
        raise LeaseLost(
            "this process holds no lease on the shard: it is already acknowledged, the dataset "
            "was rewound, or another process has leased it and must acknowledge it. To count "
            "prompts as done only once they are trained on, use runtime.data.rollouts"
        )

    def step_committed(self, step: int) -> None:
        """Record that this rank has finished all steps up to `step`, a shard's `position`.

        New iterators begin after the last step that all ranks have committed.
        """
        cursor = self._cursor
        if not isinstance(cursor, OrderedCursor):
            raise MisuseError("dynamic mode has no steps: ack() each shard")
        step = check_int("step", step, 0)
        last = self._last
        if last is None or step > last.first // self._size:
            raise MisuseError(
                f"this iterator has not yielded step {step} yet: pass the .position of a shard"
            )
        steps_ago = last.first // self._size - step
        # Take the end of the latest step from its task, since the last step of an epoch may have
        # another size. All earlier steps have the full size.
        position = last.last
        if steps_ago:
            position = last.first - (steps_ago - 1) * self._size
        self._dataset.ask(
            CommitPosition,
            epoch=last.epoch,
            rank=cursor.rank,
            world=cursor.world,
            position=position,
        )

    def state_dict(self) -> dict[str, Any]:
        """Return which shards were yielded (ordered mode) or acknowledged (dynamic mode).

        In dynamic mode, all ranks must call this, unless `alone=True`.
        """
        return self._cursor.get_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state.

        In dynamic mode, all ranks must call this, and earlier leases become invalid.
        """
        self._cursor.load(state)
        self._discard_iteration_state()

    def reset(self) -> None:
        """Go back to the beginning of epoch 0, as `load_state_dict` would."""
        self._cursor.reset()
        self._discard_iteration_state()

    def close(self) -> None:
        """Release the unacknowledged shards. That also happens when the process exits."""
        leasing = self._leasing
        self._leasing = None
        if leasing is not None:
            lease = leasing.result()
            if lease is not None:
                self._note_lease(lease)
        self._cursor.release()

    def _skip_committed_steps(self) -> None:
        """Begin an epoch of ordered mode after the steps that all ranks have committed."""
        if isinstance(self._cursor, OrderedCursor):
            position = self._dataset.ask(GetCommittedPosition, epoch=self.epoch)
            self._cursor.begin = (position, 0)

    def _lease_next_shard(self, cursor: DynamicCursor) -> Shard | None:
        """Lease a shard, waiting while others may give one back. Return None at the epoch's end."""
        while True:
            lease = self._dataset.link.ask(cursor.make_lease_request())
            if lease is not None:
                return self._note_lease(lease)
            if not self._dataset.ask(WaitForFreeShard, epoch=self.epoch):
                return None

    def _discard_iteration_state(self) -> None:
        self._slices = None
        self._leasing = None
        if isinstance(self._cursor, OrderedCursor):
            self._dataset.ask(ClearPositions)

    def _yield_step_slices(self) -> Iterator[Shard]:
        order = self._index.make_order(self.epoch)
        for task in self._cursor.deal_tasks(self._size):
            for place, start, end in order.split_into_runs(task.start, task.end):
                self._last = task
                self._cursor.mark = (task, order.find_start(place) + end)
                yield self._make_shard(order.shards[place], start, end, task.first // self._size)

    def _note_lease(self, lease: ShardLease) -> Shard:
        assert isinstance(self._cursor, DynamicCursor)
        self._last = self._cursor.note_lease(lease)
        return self._make_leased_shard(self._last)

    def _make_leased_shard(self, task: ReadTask) -> Shard:
        order = self._index.make_order(task.epoch)
        ((place, start, end),) = order.split_into_runs(task.start, task.end)
        return self._make_shard(order.shards[place], start, end, place)

    def _make_shard(self, number: int, start: int, end: int, position: int) -> Shard:
        base = number * self._index.shard_size
        return Shard(number, self._index.list_paths(number), base + start, base + end, position)
