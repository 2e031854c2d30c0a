"""Where a rank is in a dataset. A cursor hands out *tasks*, ranges of positions, and is told how far they are consumed.

Tasks may be taken far ahead, and on another thread; only `mark` counts for a checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from runtime.datasets.registry import Registered
from runtime.errors import BarrierBroken, LeaseLost, MisuseError
from runtime.given import whole

log = logging.getLogger(__name__)

_FORMAT = 1
_TOGETHER_S = 300.0


class Task(NamedTuple):
    """Positions for one rank. They lie between `first` and `last`: those of a step's global batch, or of a leased shard."""

    epoch: int
    start: int
    end: int
    first: int
    last: int


class Cursor:
    """`world`: how many ranks share a batch. `in_step`: ranks that have taken equally many items are at the same step.
    `jumps` counts how often it was set: tasks from before are void."""

    mode, world = "", 1

    def __init__(self, dataset: Registered, epoch: int | None, mix: int) -> None:
        self.dataset, self.jumps, index = dataset, 0, dataset.index
        self.epoch = dataset.epoch if epoch is None else whole("epoch", epoch, 0)
        self.rank, self.in_step = dataset.link.rank, True
        self.resumed: int | None = None
        """The epoch of the state that was loaded last."""
        self.mark: tuple[Task, int] | None = None
        """All before this position of this task is consumed."""
        self._facts = {
            "format": _FORMAT,
            "mode": self.mode,
            "samples": index.total,
            "files": index.content,
            "shard_size": index.shard_size,
            "seed": index.seed,
            "mix": mix,
        }

    def tasks(self, size: int | None) -> Iterator[Task]:
        """What is left of the epoch, as far as it can be had now. `size`: the batch size."""
        raise NotImplementedError

    def is_spent(self) -> bool:
        """Whether a loop of this process has got the epoch's last item, and has not come back for more."""
        return False

    def finish(self) -> bool:
        """All tasks are consumed. Goes to the next epoch; False if there are tasks again."""
        self.next_epoch()
        return True

    def next_epoch(self) -> None:
        self.go(self.epoch + 1)

    def go(self, epoch: int) -> None:
        self.epoch, self.mark = epoch, None
        self.jumps += 1

    def acknowledge(self, *, partly: bool = False) -> None:
        """Tell the master of the shards up to the mark; `partly`: also of one that is not consumed to its end."""

    def release(self) -> None:
        """Give all leases back."""

    def reset(self) -> None:
        self.go(0)

    def state(self) -> dict[str, Any]:
        return {**self._facts, "epoch": self.epoch}

    def load(self, state: Mapping[str, Any]) -> None:
        if "format" not in state:
            raise MisuseError(f"{state!r:.60} is not what a dataset's state_dict() gives")
        if other := [
            f"{key} {state.get(key)!r} (now {now!r})"
            for key, now in self._facts.items()
            if state.get(key) != now
        ]:
            raise MisuseError(
                f"this position in {self.dataset.name!r} was saved with {', '.join(other)}. To begin anew, leave the dataset "
                "out of what is restored"
            )
        self.go(state["epoch"])
        self.resumed = self.epoch


class Ordered(Cursor):
    """Each step takes the next `size` positions, and each rank a slice of them. Nobody has to be asked."""

    mode = "ordered"

    def __init__(
        self,
        dataset: Registered,
        epoch: int | None,
        mix: int,
        who: tuple[int, int],
        drop_last: bool,
    ) -> None:
        super().__init__(dataset, epoch, mix)
        (self.rank, self.world), self._drop_last = who, drop_last
        self.begin = 0, 0
        """What `where` gives while there is no mark."""
        self.size = 0

    def where(self) -> tuple[int, int]:
        """The position of the step that is under way, and how much of its own slice this rank has consumed."""
        if self.mark is None:
            return self.begin
        task, position = self.mark
        if position == task.end:
            return task.last, 0
        if self.world == 1 and not self._drop_last:  # a step may begin anywhere
            return position, 0
        return task.first, position - self.task(task.epoch, task.first, task.last).start

    def steps(self, position: int, size: int) -> tuple[range, int]:
        """Where the steps begin, and where the last ends. That takes a rest which would leave some rank empty-handed."""
        if size < self.world:
            raise MisuseError(
                f"batch_size={size} is that of all {self.world} ranks together, so it cannot be smaller than that"
            )
        total = self.dataset.index.total
        rest = (total - position) % size
        if self._drop_last:
            return range(position, total - rest, size), total - rest
        if rest < self.world and total - position > size:
            return range(position, total - rest, size), total
        return range(position, total, size), total

    def task(self, epoch: int, first: int, last: int) -> Task:
        """This rank's slice of a step. The first ranks get the larger slices."""
        start, end = (
            first - (first - last) * rank // self.world for rank in (self.rank, self.rank + 1)
        )
        return Task(epoch, start, end, first, last)

    def tasks(self, size: int | None) -> Iterator[Task]:
        (position, taken), size = self.where(), size or self.world
        if size != self.size and (taken or (position and not self.in_step)):
            raise MisuseError(
                f"the batch size was {self.size} and is {size} now; it can change only between two steps of all ranks"
            )
        self.size, epoch = size, self.epoch
        firsts, end = self.steps(position, size)
        for first in firsts:
            task = self.task(epoch, first, end if first == firsts[-1] else first + size)
            yield task._replace(start=task.start + taken) if taken else task
            taken = 0

    def is_spent(self) -> bool:
        return self.mark is not None and not self.steps(self.where()[0], self.size)[0]

    def go(self, epoch: int) -> None:
        super().go(epoch)
        self.begin, self.in_step = (0, 0), True

    def state(self) -> dict[str, Any]:
        position, taken = self.where()
        for_all = not taken and (self.in_step or self.world == 1 or not position)
        return super().state() | {
            "position": position,
            "own": [] if for_all else [self.rank, self.world, self.size, taken, self.in_step],
        }

    def load(self, state: Mapping[str, Any]) -> None:
        for_all = self.rank, self.world, self.size, 0, True
        rank, world, size, taken, in_step = state.get("own") or for_all
        if (rank, world) != (self.rank, self.world):
            raise MisuseError(
                f"this position is that of rank {rank} of {world} alone, since it was saved within a step, after a filter, or with "
                f"unequal slices: resume on {world} ranks. Between the steps of runtime.data.loader() it holds for any number"
            )
        super().load(state)
        self.begin, self.size, self.in_step = (state["position"], taken), size, in_step


class Dynamic(Cursor):
    """Whole shards are leased from the master, whose ledger is the state of all ranks."""

    mode = "dynamic"

    def __init__(self, dataset: Registered, epoch: int | None, mix: int, alone: bool) -> None:
        super().__init__(dataset, epoch, mix)
        self._alone = alone or dataset.link.world == 1
        self.generation: int | None = None
        """Of the last lease."""
        self.leases: dict[Task, dict[str, int]] = {}
        """In the order in which they were taken."""

    def request(self) -> dict[str, Any]:
        return self.dataset.message("lease", epoch=self.epoch, generation=self.generation)

    def leased(self, answer: list[int]) -> Task:
        """The epoch goes back if another process has set the dataset back."""
        self.epoch, place, consumed, self.generation = answer
        order = self.dataset.index.order(self.epoch)
        first, last = order.start(place), order.start(place + 1)
        task = Task(self.epoch, first + consumed, last, first, last)
        self.leases.pop(task, None)  # one that is leased again goes to the end
        self.leases[task] = {"epoch": self.epoch, "place": place, "generation": self.generation}
        return task

    def tasks(self, size: int | None) -> Iterator[Task]:
        while answer := self.dataset.link.ask("ledger", self.request()):
            task = self.leased(answer)
            for start in range(task.start, task.end, step := size or 64):
                yield task._replace(start=start, end=min(task.end, start + step))

    def acknowledge(self, *, partly: bool = False) -> None:
        if self.mark is None:
            return
        (task, position), held = self.mark, list(self.leases)
        shards, marked = [(lease.epoch, lease.first) for lease in held], (task.epoch, task.first)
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
        with self._together("state_dict"):
            return super().state() | {"ledger": self.dataset.ask("snapshot")}

    def load(self, state: Mapping[str, Any]) -> None:
        super().load(state)
        self.leases, self.generation = {}, None
        with self._together("load_state_dict"):
            if self._alone or self.dataset.link.rank == 0:
                self.dataset.ask("restore", snapshot=state["ledger"])

    def reset(self) -> None:
        self.load({**self._facts, "epoch": 0, "ledger": []})

    @contextmanager
    def _together(self, call: str) -> Iterator[None]:
        """No rank of the role acknowledges anything during the block, as long as none has ended."""
        self._meet(call)
        yield
        self._meet(call)

    def _meet(self, call: str) -> None:
        name = f"{call}() of {self.dataset.name}, which all ranks call unless alone=True"
        with suppress(BarrierBroken):
            if not self._alone:
                self.dataset.link.ask("barrier", {"op": "arrive", "name": name}, _TOGETHER_S)

    def next_epoch(self) -> None:
        if self.generation is None and self.resumed is None and self.rank == 0:
            log.warning(
                "others have consumed all of epoch %d of %r; reset() begins anew",
                self.epoch,
                self.dataset.name,
            )
        super().next_epoch()


def make_cursor(
    dataset: Registered, mode: str, epoch: int | None, mix: int, options: Mapping[str, Any]
) -> Cursor:
    """`options`: rank, world_size, drop_last, alone."""
    allowed = {"ordered": ("rank", "world_size", "drop_last"), "dynamic": ("alone",)}.get(mode)
    if allowed is None:
        raise MisuseError(f"mode={mode!r}: allowed are 'ordered' and 'dynamic'")
    if unknown := set(options) - set(allowed):
        raise MisuseError(
            f"{min(unknown)}: no option of {mode} mode, which has {', '.join(allowed)}; shuffle and seed go to register()"
        )
    if mode == "dynamic":
        return Dynamic(dataset, epoch, mix, bool(options.get("alone")))
    rank = whole("rank", options.get("rank", dataset.link.rank), 0)
    world = whole("world_size", options.get("world_size", dataset.link.world), 1)
    if not (dataset.link.knows_rank or "world_size" in options):
        raise MisuseError(
            "this process has no rank yet: await register_worker() first, or give rank= and world_size="
        )
    if rank >= world:
        raise MisuseError(f"rank={rank} must be below world_size={world}")
    return Ordered(dataset, epoch, mix, (rank, world), bool(options.get("drop_last")))
