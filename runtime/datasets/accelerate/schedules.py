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
    if not _has_ended(prepared.scheduler):
        _steps_since_end[prepared] = 0
        return
    if prepared not in _steps_since_end:
        return  # Its rate may be 0 on purpose, or its warm-up may not have begun.

    _steps_since_end[prepared] += 1
    # Allow two steps and 5% of the training, since a right script may round the length of its
    # schedule down.
    training_steps = prepared.scheduler.last_epoch // cursor.world
    allowed_steps = 2 + training_steps // 20
    if _steps_since_end[prepared] > allowed_steps:
        warn_once(
            log,
            "the learning rate's schedule has ended, but the training goes on. accelerate steps a "
            "prepared scheduler once for each process, and len(loader) counts one rank's steps. So "
            "give the scheduler len(loader) * accelerator.num_processes steps per epoch",
        )


def _has_ended(scheduler: Any) -> bool:
    """Return whether all rates are 0, or the scheduler has done the steps that it was given."""
    last_part = getattr(scheduler, "_schedulers", [scheduler])[-1]  # Look into a `SequentialLR`.
    # `OneCycleLR` and `CosineAnnealingLR` keep their length, and transformers binds it to a
    # function. Such schedules may end above 0, or rise again.
    lengths = [getattr(last_part, "total_steps", None), getattr(last_part, "T_max", None)]
    for function in getattr(last_part, "lr_lambdas", ()):
        lengths.append(getattr(function, "keywords", {}).get("num_training_steps"))
    is_past_length = any(length and last_part.last_epoch >= length for length in lengths)
    return is_past_length or not any(scheduler.get_last_lr())
