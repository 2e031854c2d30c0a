"""Warn if accelerate has stepped a scheduler to its end, and the training goes on.

accelerate steps a prepared scheduler once for each process, since the length of torch's loader
counts the batches of all ranks before `prepare`. That of ours counts one rank's, so an existing
script's schedule is too short. Another length would break the scripts that allow for this.
"""

from __future__ import annotations

import logging
from typing import Any
from weakref import WeakKeyDictionary

from runtime.base.logs import advisory, warn_once
from runtime.datasets.prepared import PreparedLoader

_steps_since_end = WeakKeyDictionary[Any, int]()
"""The count of each prepared scheduler that has been seen before its end."""


@advisory
def watch_schedulers() -> None:
    """Wrap the `step` of accelerate's prepared schedulers."""
    from accelerate.scheduler import AcceleratedScheduler

    original = AcceleratedScheduler.step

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
    elif prepared in _steps_since_end:
        _steps_since_end[prepared] += 1
        # Allow a few steps, since a right script may round the length of its schedule down.
        if _steps_since_end[prepared] > 2 + prepared.scheduler.last_epoch // (20 * cursor.world):
            warn_once(
                logging.getLogger(__name__),
                "the learning rate's schedule has ended, but the training goes on. accelerate "
                "steps a prepared scheduler once for each process, and len(loader) counts one "
                "rank's steps. So give it len(loader) * accelerator.num_processes steps per epoch",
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
