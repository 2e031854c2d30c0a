"""Warn if accelerate has stepped a scheduler to its end, and the training goes on.

accelerate steps a prepared scheduler once for each process, since the length of torch's loader
counts the batches of all ranks before `prepare`. That of ours counts one rank's, so an existing
script's schedule is too short. Another length would break the scripts that allow for this.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary

from runtime.base.logs import advisory, warn_once

log = logging.getLogger(__name__)


@dataclass
class _StepCounts:
    """How many training steps have come before the end of a schedule, and how many since."""

    before_end: int = 0
    since_end: int = 0


_counts_by_scheduler = WeakKeyDictionary[Any, _StepCounts]()


@cache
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
    steps_for_each_process = prepared.step_with_optimizer and not prepared.split_batches
    if not steps_for_each_process or not prepared.gradient_state.sync_gradients:
        return
    counts = _counts_by_scheduler.setdefault(prepared, _StepCounts())
    if not _has_ended(prepared.scheduler):
        counts.before_end += 1
        counts.since_end = 0
        return

    counts.since_end += 1
    # Allow a few steps, since a right script may round the length of its schedule down.
    if counts.before_end and counts.since_end > max(2, counts.before_end // 20):
        warn_once(
            log,
            "the learning rate's schedule has ended, but the training goes on. accelerate steps a "
            "prepared scheduler once for each process, and len(loader) counts the steps of one "
            "rank. So give the scheduler len(loader) * accelerator.num_processes steps per epoch",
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
