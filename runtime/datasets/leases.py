"""Implement the cursor of dynamic mode, in which ranks lease shards as they need them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from runtime.datasets.cursors import Cursor, ReadTask
from runtime.datasets.registry import RegisteredDataset
from runtime.datasets.source import SampleSource
from runtime.errors import BarrierBroken, LeaseLost

log = logging.getLogger(__name__)

_BARRIER_TIMEOUT_S = 300.0
_DEFAULT_TASK_SIZE = 64


class DynamicCursor(Cursor):
    """Whole shards are leased from the master, whose ledger is the state of all ranks."""

    mode = "dynamic"

    def __init__(
        self, source: SampleSource, dataset: RegisteredDataset, epoch: int, alone: bool
    ) -> None:
        super().__init__(source, epoch)
        self.dataset = dataset
        self.rank = dataset.link.rank
        self._alone = alone or dataset.link.world_size == 1
        self.generation: int | None = None
        """The ledger's generation at the last lease."""
        self.leases: dict[ReadTask, dict[str, int]] = {}
        """In the order in which they were taken."""

    def __getstate__(self) -> dict[str, Any]:
        # A link cannot travel to another process.
        return vars(self) | {"dataset": None}

    def request(self) -> dict[str, Any]:
        """Return the message that asks for the next lease."""
        return self.dataset.message("lease", epoch=self.epoch, generation=self.generation)

    def note_lease(self, answer: list[int]) -> ReadTask:
        """Note a lease. The epoch goes back if another process has set the dataset back."""
        self.epoch, place, consumed, self.generation = answer
        order = self.dataset.index.make_order(self.epoch)
        first = order.find_start(place)
        last = order.find_start(place + 1)
        task = ReadTask(self.epoch, first + consumed, last, first, last)
        self.leases.pop(task, None)  # one that is leased again goes to the end
        self.leases[task] = {"epoch": self.epoch, "place": place, "generation": self.generation}
        return task

    def tasks(self, size: int | None) -> Iterator[ReadTask]:
        step = size or _DEFAULT_TASK_SIZE
        while answer := self.dataset.link.ask("shard_leases", self.request()):
            task = self.note_lease(answer)
            for start in range(task.start, task.end, step):
                yield task._replace(start=start, end=min(task.end, start + step))

    def acknowledge(self, *, partly: bool = False) -> None:
        if self.mark is None:
            return
        task, position = self.mark
        held = list(self.leases)
        shards = [(lease.epoch, lease.first) for lease in held]
        marked = (task.epoch, task.first)
        begun = held[: shards.index(marked) + 1] if marked in shards else []
        for lease in begun:
            with suppress(LeaseLost):  # the dataset was set back: these samples are wanted again
                if lease is not begun[-1] or position == task.last:
                    self.dataset.ask("ack", consumed=None, **self.leases.pop(lease))
                elif partly:
                    self.dataset.ask("ack", consumed=position - task.first, **self.leases[lease])
        if position == task.last:
            self.mark = None

    def release(self) -> None:
        self.acknowledge(partly=True)
        self.mark = None
        while self.leases:
            self.dataset.ask("release", **self.leases.popitem()[1])

    def finish(self) -> bool:
        self.mark = next(((task, task.last) for task in reversed(self.leases)), None)
        self.acknowledge()
        return not self.dataset.ask("unleased", epoch=self.epoch) and super().finish()

    def state(self) -> dict[str, Any]:
        self.acknowledge(partly=True)
        with self._pause_all_ranks("state_dict"):
            return super().state() | {"ledger": self.dataset.ask("snapshot")}

    def load(self, state: Mapping[str, Any]) -> None:
        super().load(state)
        self.leases = {}
        self.generation = None
        with self._pause_all_ranks("load_state_dict"):
            if self._alone or self.dataset.link.rank == 0:
                self.dataset.ask("restore", snapshot=state["ledger"])

    def reset(self) -> None:
        self.load(super().state() | {"epoch": 0, "ledger": []})

    @contextmanager
    def _pause_all_ranks(self, call: str) -> Iterator[None]:
        """Keep all ranks of the role from acknowledging during the block, unless one has ended."""
        self._wait_for_all_ranks(call)
        yield
        self._wait_for_all_ranks(call)

    def _wait_for_all_ranks(self, call: str) -> None:
        name = f"{call}() of {self.dataset.name}, which all ranks call unless alone=True"
        with suppress(BarrierBroken):
            if not self._alone:
                self.dataset.link.ask("barrier", {"op": "arrive", "name": name}, _BARRIER_TIMEOUT_S)

    def go_to_next_epoch(self) -> None:
        if self.generation is None and self.resumed_epoch is None and self.rank == 0:
            log.warning(
                "others have consumed all of epoch %d of %r; reset() begins anew",
                self.epoch,
                self.dataset.name,
            )
        super().go_to_next_epoch()
