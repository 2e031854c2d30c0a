"""Warn if accelerate has stepped a scheduler to its end, and the training goes on.

accelerate steps a prepared scheduler once for each process, since the length of torch's loader
counts the batches of all ranks before `prepare`. That of ours counts one rank's, so an existing
script's schedule is too short. Another length would break the scripts that allow for this.
"""

from __future__ import annotations

import logging
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from runtime.base.logs import advisory, warn_once
from runtime.datasets.prepared import PreparedLoader

log = logging.getLogger(__name__)

_steps_since_end = WeakKeyDictionary[Any, int]()
"""For each prepared scheduler that was seen before its end, the training steps since that end."""


@advisory
def watch_schedulers() -> None:
    """Wrap the `step` of accelerate's prepared schedulers."""
    from accelerate.scheduler import AcceleratedScheduler

    original = AcceleratedScheduler.step

    @wraps(original)
    def step(prepared: Any, *args: Any, **kwargs: Any) -> None:
        original(prepared, *args, **kwargs)
        _count_step(prepared)

    AcceleratedScheduler.step = step


@advisory
def _count_step(prepared: Any) -> None:
    loader = prepared.gradient_state.active_dataloader
    if not isinstance(loader, PreparedLoader) or not prepared.gradient_state.sync_gradients:
        return
    cursor = loader._progress.cursor
    steps_for_each_rank = prepared.step_with_optimizer and not prepared.split_batches
    if not steps_for_each_rank or cursor.world == 1 or cursor.rank > 0:
        return
    scheduler = prepared.scheduler
    is_past_length = _is_past_length(prepared, loader)
    if not is_past_length and any(scheduler.get_last_lr()):
        _steps_since_end[prepared] = 0
        return
    if prepared not in _steps_since_end:
        return  # Its rate may be 0 on purpose, or its warm-up may not have begun.

    _steps_since_end[prepared] += 1
    # Allow two steps and 5% of the training, since a right script may round the length of its
    # schedule down. Allow a quarter if only a rate of 0 shows the end, since that may be planned.
    # A schedule that was sized for one rank misses at least half of the training.
    training_steps = scheduler.last_epoch // cursor.world
    allowed_steps = 2 + training_steps // (20 if is_past_length else 4)
    if _steps_since_end[prepared] > allowed_steps:
        finding = "its scheduler is past its length" if is_past_length else "it stays at 0"
        warn_once(
            log,
            f"check the learning rate: {finding}, but the training goes on. accelerate steps a "
            "prepared scheduler once for each process, and len(loader) counts one rank's steps. "
            "Unless this is planned, give the scheduler len(loader) * accelerator.num_processes "
            "steps per epoch",
        )


def _is_past_length(prepared: Any, loader: PreparedLoader) -> bool:
    """Return whether a prepared scheduler has done the steps that it was given."""
    scheduler = prepared.scheduler
    last_part = getattr(scheduler, "_schedulers", [scheduler])[-1]  # Look into a `SequentialLR`.
    # `OneCycleLR` and `CosineAnnealingLR` keep their length, and transformers binds it to a
    # function. Such schedules may end above 0, or rise again.
    lengths = [getattr(last_part, "total_steps", None)]
    for function in getattr(last_part, "lr_lambdas", ()):
        lengths.append(getattr(function, "keywords", {}).get("num_training_steps"))

    # `CosineAnnealingLR` also serves as a cycle. Take it for one if it turns too early to have been
    # sized by `len(loader)`.
    half_period = getattr(last_part, "T_max", None)
    if half_period and last_part.last_epoch >= half_period:
        first_turn = scheduler.last_epoch - last_part.last_epoch + half_period
        steps_per_epoch = len(loader) // prepared.gradient_state.num_steps
        return bool(first_turn >= steps_per_epoch)
    return any(length and last_part.last_epoch >= length for length in lengths)
