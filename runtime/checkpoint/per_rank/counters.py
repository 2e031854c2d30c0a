"""Convert or refuse the counts that mean something else on another number of ranks.

A `StatefulDataLoader` counts one rank's batches. accelerate steps a prepared scheduler once for
each rank, and programs size its schedule either in the batches of all ranks, or in optimizer steps
times ranks. A save records under `PACE` what a restore needs to tell these apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from runtime.base.imports import is_instance
from runtime.calls.identity import identify_rank
from runtime.checkpoint.format.index import MisfitError, Path, format_path, open_node, walk

PACE = "pace"

_STEPS_AHEAD = sorted({int(1.25**power) - 1 for power in range(64)})
"""The distances from the save, in optimizer steps, at which two schedules are compared."""
_LENGTH_ATTRIBUTES = (
    "T_max",
    "T_0",
    "total_iters",
    "total_steps",
    "total_size",
    "step_size",
    "milestones",
    "_milestones",
)
"""The attributes in which torch's schedulers keep their lengths."""


def measure_pace(owner: Any, objects: Sequence[tuple[Path, Any]]) -> dict[str, Any] | None:
    """Return what an object's count means, if that depends on the ranks. `objects` are all."""
    if is_instance(owner, "torch.utils.data", "DataLoader") and not _is_runtime_loader(owner):
        return {"ranks": identify_rank().world}
    is_prepared = is_instance(owner, "accelerate.scheduler", "AcceleratedScheduler")
    if not is_prepared or owner.split_batches or not owner.step_with_optimizer:
        return None
    ranks = identify_rank().world
    # Record all loaders, since nothing tells which of them is the training's.
    samples = {
        format_path(path): (loader.batch_size or 1) * owner.gradient_state.num_steps
        for path, loader in objects
        if _is_runtime_loader(loader)
    }
    count = getattr(owner.scheduler, "last_epoch", 0)
    return {
        "ranks": ranks,
        "samples": samples,
        "lengths": _describe_lengths(owner.scheduler),
        "factors": _list_factors(owner, count, ranks),
    }


def adapt_count(owner: Any, node: Any, objects: Sequence[tuple[Path, Any]], path: Path) -> None:
    """Convert the count in a saved node to this number of ranks, or raise `MisfitError`."""
    pace = measure_pace(owner, objects)
    saved_ranks = node[PACE]["ranks"]
    if pace is None or pace["ranks"] == saved_ranks:
        return
    if "factors" in pace:
        _adapt_scheduler(owner, node, pace, path)
    # Refuse a finished epoch too, since torchdata skips its old counts before it begins the next.
    elif "_iterator_finished" in open_node(node)[1] and _has_begun(node):
        raise MisfitError(
            f"{format_path(path)} is a StatefulDataLoader that has counted its batches on "
            f"{saved_ranks} ranks, and would repeat or skip samples on {pace['ranks']}. Resume on "
            f"{saved_ranks}, or leave the loader out of the state to begin a whole epoch. If its "
            "share is unchanged, restore it into None, and pass the result to load_state_dict()"
        )


def _adapt_scheduler(owner: Any, node: Any, pace: dict[str, Any], path: Path) -> None:
    saved_pace = node[PACE]
    kind, saved = open_node(node)
    count = saved.get("last_epoch", 0)
    steps, rest = divmod(count, saved_pace["ranks"])

    def has_saved_factors(first_count: int, counts_per_step: int) -> bool:
        own = _list_factors(owner, first_count, counts_per_step)
        return len(own) == len(saved_pace["factors"]) and np.allclose(own, saved_pace["factors"])

    # Keep the count if it stands for as many samples as before, in an unchanged schedule.
    loaders = pace["samples"].keys() & saved_pace["samples"].keys()
    has_same_samples = all(pace["samples"][name] == saved_pace["samples"][name] for name in loaders)
    has_same_length = pace["lengths"] == saved_pace["lengths"]
    if has_same_samples and has_same_length and has_saved_factors(count, saved_pace["ranks"]):
        return
    # Convert the count if each further optimizer step then gets the rate that it would have had.
    new_count = steps * pace["ranks"]
    if saved_pace["factors"] and not rest and has_saved_factors(new_count, pace["ranks"]):
        node[kind] = list((saved | {"last_epoch": new_count}).items())
        return
    raise MisfitError(
        f"accelerate has stepped the scheduler {format_path(path)} once for each of "
        f"{saved_pace['ranks']} ranks, so on {pace['ranks']} the learning rate would jump or "
        f"change its pace. Resume on {saved_pace['ranks']}. Or keep each rank's batch size, and "
        "give the schedule and its warm-up the lengths that they had at the save. Or keep the "
        f"global batch size, divide those lengths by {saved_pace['ranks']}, leave the scheduler "
        f"unprepared and out of the state, and step it {steps} times before the restore"
    )


def _describe_lengths(scheduler: Any) -> list[str]:
    """Return the lengths of a scheduler and of those that it chains, as text."""
    lengths = [
        f"{name}={getattr(scheduler, name)}"
        for name in _LENGTH_ATTRIBUTES
        if hasattr(scheduler, name)
    ]
    for inner in getattr(scheduler, "_schedulers", ()):
        lengths += _describe_lengths(inner)
    return lengths


def _list_factors(owner: Any, count: int, counts_per_step: int) -> list[float]:
    """Return the values that a `LambdaLR`'s functions, which no state holds, will give later."""
    factors = []
    for function in dict.fromkeys(getattr(owner.scheduler, "lr_lambdas", ())):
        # Call only plain functions and partials. torch saves the state of other callables.
        if not (hasattr(function, "__code__") or hasattr(function, "func")):
            continue
        with suppress(Exception):  # A function need not be defined beyond the schedule's end.
            for steps in _STEPS_AHEAD:
                factors.append(float(function(count + steps * counts_per_step)))
    return list(np.nan_to_num(factors).tolist())


def _has_begun(node: Any) -> bool:
    """Return whether a saved `StatefulDataLoader`, with or without workers, has given a batch."""
    entries = [open_node(inner)[1] for _, inner in walk(node) if "dict" in inner]
    keys = ("_num_yielded", "_snapshot_step", "_steps_since_snapshot")
    return any(entry.get(key) for entry in entries for key in keys)


def _is_runtime_loader(value: Any) -> bool:
    return is_instance(value, "runtime.datasets.loading", "ShardedLoader")
