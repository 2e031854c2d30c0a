"""Share a dataset's position with the workers of a plain `DataLoader`, which have copies of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

import torch

from runtime.datasets.cursors import Cursor, OrderedCursor, ReadTask
from runtime.datasets.stages import MarkedItems

MAX_WORKERS = 256

# The slots of the shared memory. The first three hold the cursor's epoch and position.
_EPOCH_SLOT = 0
_POSITION_SLOT = 1
_TAKEN_IN_STEP_SLOT = 2
_STATUS_SLOT = 3
_FIRST_WORKER_SLOT = 4
"""The first of the slots that each hold the epoch that one worker has finished, plus one."""

# The values of `_STATUS_SLOT`.
_UNUSED = 0  # No worker has begun since the cursor was last set.
_READING = 1  # The workers are within an epoch.
_DONE = 2  # The workers have read the whole epoch.


class PlainWorkers:
    """The shared memory that tells the workers where to begin, and records how far they are."""

    def __init__(self, cursor: Cursor) -> None:
        self.slots = torch.zeros(_FIRST_WORKER_SLOT + MAX_WORKERS, dtype=torch.int64, device="cpu")
        self.slots.share_memory_()  # type: ignore[no-untyped-call]
        self.state: Mapping[str, Any] | None = None
        """In a worker, how far that worker has read."""
        self.begin_at(cursor)

    @property
    def have_begun(self) -> bool:
        return bool(self.slots[_STATUS_SLOT] != _UNUSED)

    @property
    def are_reading(self) -> bool:
        return bool(self.slots[_STATUS_SLOT] == _READING)

    @property
    def epoch(self) -> int:
        return int(self.slots[_EPOCH_SLOT])

    def begin_at(self, cursor: Cursor) -> None:
        """Let the workers begin at the cursor, and clear the progress that they have recorded."""
        place = cursor.get_bookmark()
        slots = self.slots.numpy()
        slots[:_STATUS_SLOT] = (place.epoch, *place.position)
        slots[_STATUS_SLOT:] = 0

    def read_share(
        self,
        cursor: OrderedCursor,
        read: Callable[[Iterator[ReadTask]], MarkedItems],
        size: int | None,
        worker: int,
        workers: int,
    ) -> Iterator[Any]:
        """Yield the share of one worker. The workers take turns by step."""
        slots = self.slots.numpy()
        worker_slots = slots[_FIRST_WORKER_SLOT:][:workers]
        if self.state and self.state.get("resumes"):
            begin = self.state["begin"]
            done = self.state["done"]
        else:
            begin = slots[:_STATUS_SLOT].tolist()
            done = 0
        self.state = {"begin": begin, "done": done}

        epoch = begin[_EPOCH_SLOT]
        cursor.epoch = epoch
        cursor.begin = (begin[_POSITION_SLOT], begin[_TAKEN_IN_STEP_SLOT])
        cursor.mark = None
        slots[_STATUS_SLOT] = _READING
        worker_slots[worker] = 0

        def read_tasks() -> Iterator[Any]:
            share = islice(cursor.deal_tasks(size), worker, None, workers)
            tasks = (
                task._replace(start=max(task.start, done)) for task in share if task.end > done
            )
            for (_, position), item in read(tasks):
                self.state = {"begin": begin, "done": position}
                yield item
            worker_slots[worker] = epoch + 1
            # All workers have finished the epoch, though the training loop may not have consumed
            # all their batches yet.
            if all(worker_slots == epoch + 1):
                slots[:_FIRST_WORKER_SLOT] = (epoch + 1, 0, 0, _DONE)

        return read_tasks()
