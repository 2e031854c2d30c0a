"""Provide `SamplerSource`, whose positions are a sampler's indices or a batch sampler's batches.

The training process reads each epoch's order at once, with the global generators seeded for that
epoch. A digest of the order shows whether the other ranks, and a resumed run, have got the same.
A sampler with a state of its own gets that state back by repeating the readings of the saved run.
"""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator, Mapping, Sized
from copy import deepcopy
from itertools import count
from typing import Any

import numpy as np
import torch

from runtime.base.hashing import stable_hash
from runtime.base.tensors import generators
from runtime.calls.identity import identify_rank
from runtime.datasets import groups
from runtime.datasets.cursors import SAMPLER_POSITION_FORMAT, OrderedCursor, ReadTask
from runtime.datasets.map_source import MapSource
from runtime.datasets.samplers.epochs import attach_recorders, ignore_calls
from runtime.datasets.samplers.orders import SamplerOrder, read_order
from runtime.datasets.source import SampleSource, SavedPlace
from runtime.errors import MisuseError

_source_numbers = count()


class SamplerSource(MapSource):
    """Reads a dataset in a sampler's order. `divide` is the argument of `loader`."""

    position_format = SAMPLER_POSITION_FORMAT
    _training_epoch = 0
    """The epoch whose order is kept while evaluations read other epochs."""

    def __init__(
        self, dataset: Any, sampler: Any, has_batches: bool, seed: int, divide: bool | None
    ) -> None:
        super().__init__(dataset, None)
        self.sampler = sampler
        self.has_batches = has_batches
        self.has_length = isinstance(sampler, Sized)
        self.divide = divide
        self._loader_seed = seed
        # A sampler that divides may need the same random numbers on all ranks, or different ones.
        # So derive its seeds from the generators as the program has seeded them.
        self._rank_seeds = _draw_seeds() if divide is False else [0, 0, 0]
        self._number = next(_source_numbers) if divide else None
        self._start_count = 0
        """How often an epoch was begun or loaded. With `_number`, the ranks match orders by it."""
        self._orders: dict[int, SamplerOrder] = {}
        self._readings: list[list[int]] = []
        """The loader's epoch and the sampler's epoch of each reading so far."""
        self._recorders = attach_recorders(_list_samplers(sampler))
        self._followed_call: int | None = None
        self._generator_states = _get_generator_states(sampler)
        """The states in which the last reading has left the sampler's own generators."""
        self._last_digest: str | None = None
        self._loaded: dict[str, Any] | None = None
        """The loaded result of `describe_order`, until the sampler has caught up with it."""

    def __len__(self) -> int:
        return len(self.sampler)

    def __bool__(self) -> bool:
        return True  # Python would otherwise ask for the length, which a sampler may lack.

    def describe(self) -> dict[str, Any]:
        kind = "batch_sampler" if self.has_batches else "sampler"
        return super().describe() | {"seed": f"{self._loader_seed} with a {kind}"}

    def describe_order(self, epoch: int, position: int) -> dict[str, Any]:
        """Return the last order, and the readings that have led to it.

        `epoch` and `length` are set only within an epoch, where a resume needs this very order.
        """
        if self._loaded is not None:
            return {"sampler": self._loaded}
        order = self._find_order(epoch) if position else None
        record = {
            "readings": list(self._readings),
            "digest": order.digest if order else self._last_digest,
            "epoch": epoch if order else None,
            "length": order.length if order else None,
            "seeds": self._rank_seeds,
            "rank": list(identify_rank()[:2]) if self.divide is False else None,
        }
        return {"sampler": record}

    def resume(
        self, saved: Mapping[str, Any], place: SavedPlace, min_rest: int = 1
    ) -> tuple[SampleSource, SavedPlace]:
        # Read nothing yet, since the program may still restore or set what its sampler depends on.
        self._loaded = dict(saved["sampler"])
        self._training_epoch = place.epoch
        self._start_count += 1
        if self.divide is False and self._loaded["rank"]:
            rank, world = self._loaded["rank"]
            if rank == identify_rank().rank:
                self._rank_seeds = list(self._loaded["seeds"])
            elif world == identify_rank().world:
                # Lightning and accelerate give rank 0's position to all ranks, so only rank 0 can
                # check its order.
                self._loaded["digest"] = None
        return self, place

    def begin_epoch(self, epoch: int) -> None:
        # Forget an order that a preview has read, since the program may now change its sampler.
        self._orders.pop(epoch, None)
        self._start_count += 1
        if self._loaded is not None:
            self._loaded = self._loaded | {"epoch": None}

    def begin_loop(self, cursor: OrderedCursor, size: int, training_epoch: int) -> None:
        self._training_epoch = training_epoch
        # Begin the epoch anew if the program has given the sampler another epoch.
        call = self._find_programs_call()
        if call != self._followed_call and not cursor.get_bookmark().is_within_epoch:
            self._followed_call = call
            self.begin_epoch(cursor.epoch)
        try:
            if cursor.has_steps(size):
                self._check_order(cursor)
        except Exception:
            cursor.size = 0  # No batch has failed, so the loader's iterator has none to skip.
            raise

    def count_positions(self, epoch: int) -> int:
        # Answer from the saved length, so that a resume at an epoch's end needs no order.
        if self._loaded is not None and self._loaded["epoch"] == epoch:
            return int(self._loaded["length"])
        return self._find_order(epoch).length

    def add_indices(self, tasks: Iterator[ReadTask]) -> Iterator[ReadTask]:
        for task in tasks:
            order = self._find_order(task.epoch)
            # Past the last batch, the first ones come again.
            start = task.start % order.length if self.has_batches else task.start
            end = start + 1 if self.has_batches else task.end
            yield task._replace(indices=order.indices[order.bounds[start] : order.bounds[end]])

    def strip_sampler(self) -> SampleSource:
        return MapSource(self._dataset, None)

    def _check_order(self, cursor: OrderedCursor) -> None:
        """Read the order of the cursor's epoch, and refuse to divide one that is not everyone's."""
        if cursor.world > 1 and self.divide is None:
            raise MisuseError(
                f"say who divides the sampler's order among the {cursor.world} ranks. If the "
                "sampler is written as for one process, write loader(..., divide=True). If it "
                "divides by rank itself, as DistributedSampler does, write "
                "loader(..., divide=False)"
            )
        digest = self._find_order(cursor.epoch).digest
        name = f"sampler {self._number}, start {self._start_count}, epoch {cursor.epoch}"
        groups.check_order(cursor, name, digest)

    def _find_order(self, epoch: int) -> SamplerOrder:
        """Return an epoch's order. Raise `MisuseError` if a loaded position lies in another."""
        loaded = self._loaded
        if loaded is not None:
            self._catch_up(loaded)
        order = self._orders.get(epoch)
        if order is None:
            order = self._read_and_keep(epoch, self._choose_sampler_epoch(epoch))
        if loaded and loaded["epoch"] == epoch and loaded["digest"] not in (None, order.digest):
            raise MisuseError(
                f"the sampler of {self.name!r} gives another order for epoch {epoch} than before "
                f"the save. {_advise_on_order(loaded)}. To skip the rest of the epoch, call "
                f"loader.set_epoch({epoch + 1})"
            )
        self._loaded = None
        return order

    def _find_programs_call(self) -> int | None:
        calls = (recorder.last_call for recorder in self._recorders)
        return next((call for call in calls if call is not None), None)

    def _choose_sampler_epoch(self, epoch: int) -> int:
        """Return the saved or the program's choice, or else count on from the sampler's epoch."""
        if self._loaded is not None and self._loaded["epoch"] == epoch:
            return int(dict(self._loaded["readings"])[epoch])
        call = self._find_programs_call()
        if call is not None:
            return call
        if not self._readings:
            return max([epoch, *(recorder.first_epoch for recorder in self._recorders)])
        last_epoch, last_sampler_epoch = self._readings[-1]
        return max(0, last_sampler_epoch + epoch - last_epoch)

    def _catch_up(self, loaded: Mapping[str, Any]) -> None:
        """Bring the sampler to where the saved run's readings have left it."""
        missing = loaded["readings"][len(self._readings) :]
        if not missing:
            return
        # The program may have restored the sampler's generators. Undo that until the end.
        restored = _get_generator_states(self.sampler).items() - self._generator_states.items()
        _set_generator_states(self._generator_states)

        epoch = missing[-1][0] if loaded["epoch"] is None else loaded["epoch"]
        sampler_epoch = dict(loaded["readings"])[epoch]
        order = self._read_copy(epoch, sampler_epoch) if len(missing) > 1 else None
        if order is None or order.digest != loaded["digest"]:
            for earlier, earlier_sampler_epoch in missing:
                order = self._read_and_keep(earlier, earlier_sampler_epoch)
                # The saved order comes one reading early if the copy has drawn from a generator
                # outside the sampler.
                if earlier != epoch and order.digest == loaded["digest"]:
                    break
        if order is not None and order.digest == loaded["digest"]:
            self._orders[epoch] = order
            self._last_digest = order.digest
            with ignore_calls(self._recorders):
                _set_epoch(self.sampler, sampler_epoch)
        if loaded["epoch"] is None:
            self._orders.clear()
        self._readings = list(loaded["readings"])
        _set_generator_states(dict(restored))

    def _read_copy(self, epoch: int, sampler_epoch: int) -> SamplerOrder | None:
        """Try to read an epoch directly. Use a copy, since a miss would spoil a sampler's state."""
        try:
            sampler = deepcopy(self.sampler, {id(self._dataset): self._dataset})
            return self._read(sampler, epoch, sampler_epoch)
        except Exception:  # noqa: BLE001 - repeating the earlier readings works without a copy
            return None

    def _read_and_keep(self, epoch: int, sampler_epoch: int) -> SamplerOrder:
        last_epoch, last_sampler_epoch = self._readings[-1] if self._readings else (None, None)
        kept_epochs = (self._training_epoch, last_epoch)
        self._orders = {key: kept for key, kept in self._orders.items() if key in kept_epochs}
        # Do not repeat the program's call in later epochs, since a sampler may count on by itself.
        is_set = sampler_epoch == last_sampler_epoch and epoch != last_epoch
        order = self._orders[epoch] = self._read(self.sampler, epoch, sampler_epoch, is_set)
        self._readings.append([epoch, sampler_epoch])
        self._last_digest = order.digest
        self._generator_states = _get_generator_states(self.sampler)
        return order

    def _read(
        self, sampler: Any, epoch: int, sampler_epoch: int, is_set: bool = False
    ) -> SamplerOrder:
        facts = f"{self._loader_seed} {epoch} {sampler_epoch}"
        seeds = [stable_hash(f"{facts} {own}") for own in self._rank_seeds]
        with generators.fork_global_generators(), ignore_calls(self._recorders):
            generators.seed_global_generators(seeds)
            if not is_set:
                _set_epoch(sampler, sampler_epoch)
            return read_order(sampler, self.has_batches, self._length)


def _advise_on_order(loaded: Mapping[str, Any]) -> str:
    """Return what to do about an order that differs from the saved one."""
    world = identify_rank().world
    _, saved_world = loaded["rank"] or (None, world)
    if saved_world != world:
        return (
            f"With divide=False, an epoch that began on {saved_world} ranks cannot go on with "
            f"{world}: resume on the same number of ranks"
        )
    return (
        "Seed the sampler's own generator, use that generator for nothing else, and change the "
        "sampler only between epochs"
    )


def _list_samplers(sampler: Any) -> list[Any]:
    """Return a sampler and its inner one, which torch's `BatchSampler` has as `sampler`."""
    return [sampler, getattr(sampler, "sampler", None)]


def _set_epoch(sampler: Any, epoch: int) -> None:
    for each in _list_samplers(sampler):
        if hasattr(each, "set_epoch"):
            each.set_epoch(epoch)


def _get_generator_states(sampler: Any) -> dict[Any, bytes]:
    """Return the state of each generator among a sampler's attributes, as comparable bytes."""
    states = {}
    for each in _list_samplers(sampler):
        for generator in filter(generators.is_generator, getattr(each, "__dict__", {}).values()):
            states[generator] = pickle.dumps(generators.get_generator_state(generator))
    return states


def _set_generator_states(states: Mapping[Any, bytes]) -> None:
    for generator, state in states.items():
        generators.set_generator_state(generator, pickle.loads(state))


def _draw_seeds() -> list[int]:
    """Return the next number of each global generator, without advancing the generators."""
    with generators.fork_global_generators():
        torch_seed = int(torch.randint(2**31, (), device="cpu"))
        python_seed = random.getrandbits(31)  # noqa: TID251 - the draw is undone
        return [torch_seed, int(np.random.randint(2**31)), python_seed]
