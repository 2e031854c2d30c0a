"""Refuse the counts that mean something else on another number of ranks.

A `StatefulDataLoader` counts one rank's batches. accelerate steps a prepared scheduler once for
each rank, so its count holds only for the same schedule, and the same samples in a rank's step.
A save records these facts under `PACE`, and runs none of the program's functions for that.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import isclose
from numbers import Real
from types import FunctionType
from typing import Any

from runtime.base.imports import is_instance
from runtime.calls.identity import identify_rank
from runtime.checkpoint.format.index import MisfitError, Path, format_path, open_node, walk

PACE = "pace"

_LENGTHS = ("T_max", "T_0", "total_iters", "total_steps", "total_size", "step_size", "milestones")
"""The attributes in which torch's schedulers keep their lengths."""
_BATCH_COUNTS = ("_num_yielded", "_snapshot_step", "_steps_since_snapshot")
"""The keys under which a `StatefulDataLoader`, with or without workers, counts its batches."""
_SAMPLER_COUNTS = ("_sampler_iter_yielded", "samples_yielded", "yielded")
_LASTING_STATES = ("dataset_state", "sampler_state", "_index_sampler_state")
"""The keys of such a loader's state that outlast an epoch, and may hold counts of their own."""


def measure_pace(owner: Any, objects: Sequence[tuple[Path, Any]]) -> dict[str, Any] | None:
    """Return what an object's count means, if that depends on the ranks. `objects` are all."""
    if is_instance(owner, "torch.utils.data", "DataLoader") and not _is_runtime_loader(owner):
        return {"ranks": identify_rank().world}
    is_prepared = is_instance(owner, "accelerate.scheduler", "AcceleratedScheduler")
    if not is_prepared or owner.split_batches or not owner.step_with_optimizer:
        return None
    # Record all loaders, since nothing tells which of them is the training's.
    samples = {
        format_path(path): (loader.batch_size or 1) * owner.gradient_state.num_steps
        for path, loader in objects
        if _is_runtime_loader(loader)
    }
    return {
        "ranks": identify_rank().world,
        "samples": samples,
        "lengths": list(map(str, _list_lengths(owner.scheduler))),
        "factors": [[count, factor] for _, count, factor in _list_functions(owner.scheduler)],
    }


def rewind_finished_epoch(node: Any) -> None:
    """Clear the sampler's counts in a loader that has finished its epoch on other ranks.

    torchdata skips that many samples before it begins the next epoch, and a smaller share has
    fewer. The rest of the node stays, since it holds the generator that shuffles the next epoch.
    """
    if node[PACE]["ranks"] == identify_rank().world or not _is_between_epochs(node):
        return
    for _, inner in walk(node):
        for entry in inner.get("dict", ()):
            if entry[0] in _SAMPLER_COUNTS:
                entry[1] = 0


def check_count(owner: Any, node: Any, objects: Sequence[tuple[Path, Any]], path: Path) -> None:
    """Raise `MisfitError` if the count in a saved node does not hold on this number of ranks."""
    pace = measure_pace(owner, objects)
    saved_ranks = node[PACE]["ranks"]
    if pace is None or pace["ranks"] == saved_ranks:
        return
    if "lengths" in pace and (change := _name_change(owner.scheduler, pace, node[PACE])):
        raise MisfitError(
            f"accelerate has stepped the scheduler {format_path(path)} once for each of "
            f"{saved_ranks} ranks, and {change} has changed, so on {pace['ranks']} the learning "
            f"rate would jump or change its pace. Resume on {saved_ranks}, or keep each rank's "
            "batch size and the schedule's lengths as they were at the save. To keep the global "
            f"batch size instead, divide those lengths by {saved_ranks}, leave the scheduler "
            "unprepared and out of the state, and step it up to the saved optimizer step before "
            "the restore. If the saved count still holds, put scheduler.scheduler into the state"
        )
    has_begun = "_iterator_finished" in open_node(node)[1] and _has_any(node, _BATCH_COUNTS)
    if has_begun and not _is_between_epochs(node):
        raise MisfitError(
            f"{format_path(path)} is a StatefulDataLoader that has counted its batches on "
            f"{saved_ranks} ranks, and would repeat or skip samples on {pace['ranks']}. Resume on "
            f"{saved_ranks}, or leave the loader out of the state to begin a whole epoch. If its "
            "share is unchanged, restore it into None, and pass the result to load_state_dict()"
        )


def _name_change(scheduler: Any, pace: dict[str, Any], saved: dict[str, Any]) -> str | None:
    """Name what gives a scheduler's saved count another meaning, or return None."""
    for name in sorted(pace["samples"].keys() & saved["samples"].keys()):
        if pace["samples"][name] != saved["samples"][name]:
            return f"a rank's batch size in {name} or the gradient accumulation"
    if pace["lengths"] != saved["lengths"] or len(pace["factors"]) != len(saved["factors"]):
        return "the schedule's length, or another number in its function,"
    # A function may also read its length from elsewhere. So repeat its last call of the saved run,
    # as torch does for a scheduler that is made with `last_epoch`.
    last_calls = zip(_list_functions(scheduler), saved["factors"], strict=True)
    for (function, _, _), (count, factor) in last_calls:
        if count > 0 and not isclose(function(count), factor, rel_tol=1e-6):
            return "the schedule's rate at the saved count"
    return None


def _list_lengths(scheduler: Any) -> Iterator[Any]:
    """Yield the lengths of a scheduler's parts, and the numbers that its functions are bound to."""
    names = (*_LENGTHS, "_milestones")  # `SequentialLR` keeps its milestones private.
    for part in _list_parts(scheduler):
        yield from (getattr(part, name) for name in names if hasattr(part, name))
    for function, _, _ in _list_functions(scheduler):
        bound = [*getattr(function, "args", ()), *getattr(function, "keywords", {}).values()]
        for cell in getattr(function, "__closure__", None) or ():
            with suppress(ValueError):  # The cell's variable has no value.
                bound.append(cell.cell_contents)
        yield from (float(value) for value in bound if isinstance(value, Real))


def _list_functions(scheduler: Any) -> Iterator[tuple[Any, int, float]]:
    """Yield each function of a `LambdaLR` that no state holds, with its last count and result."""
    for part in _list_parts(scheduler):
        if is_instance(part, "torch.optim.lr_scheduler", "LambdaLR"):
            groups = zip(part.lr_lambdas, part.get_last_lr(), part.base_lrs, strict=False)
            for function, rate, base_rate in groups:
                if isinstance(function, FunctionType | partial) and base_rate:
                    yield function, int(part.last_epoch), float(rate / base_rate)


def _list_parts(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler and those inside it, as in a `SequentialLR`."""
    yield scheduler
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from _list_parts(inner)


def _is_between_epochs(node: Any) -> bool:
    """Return whether a saved `StatefulDataLoader` carries no count into its next epoch."""
    is_finished = open_node(node)[1].get("_iterator_finished") is True
    return is_finished and not _has_any(node, _LASTING_STATES)


def _has_any(node: Any, keys: Sequence[str]) -> bool:
    """Return whether a dict within a saved node has a true value under one of these keys."""
    entries = [open_node(inner)[1] for _, inner in walk(node) if "dict" in inner]
    return any(entry.get(key) for entry in entries for key in keys)


def _is_runtime_loader(value: Any) -> bool:
    return is_instance(value, "runtime.datasets.loading", "ShardedLoader")
