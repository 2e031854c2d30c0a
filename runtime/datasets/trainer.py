"""Notice if transformers' Trainer resumes at another place in the data than it had reached.

Trainer stores no position of ours, and computes where to go on from its step. That is wrong once
the batch size, the number of ranks or the dataset's length has changed. But it also stores how many
epochs it had trained, as a fraction, and the two can be compared.
"""

from __future__ import annotations

import inspect
import logging
import sys
from typing import Any

from runtime.base.logs import advisory
from runtime.datasets.cursors import Cursor, OrderedCursor
from runtime.datasets.progress import ReadProgress

log = logging.getLogger(__name__)


@advisory
def warn_of_shifted_resume(cursor: Cursor, size: int) -> None:
    """Warn if a Trainer begins to train at `cursor`, more than a step from where it had stopped.

    `size` is the number of samples in a batch of all ranks.
    """
    if not isinstance(cursor, OrderedCursor) or cursor.is_at_loaded_position:
        return
    trainer = _find_trainer(cursor)
    if trainer is None:
        return
    firsts, _ = cursor.list_steps(0, size)
    if not firsts:
        return

    position, _ = cursor.get_position()
    resumed_at = cursor.epoch + position / size / len(firsts)
    warn_if_epochs_differ(trainer, cursor.source.name, resumed_at, len(firsts))


def warn_if_epochs_differ(
    trainer: Any, dataset_name: str, resumed_at: float, batches_per_epoch: int
) -> None:
    """Warn if a Trainer goes on after `resumed_at` epochs, but had trained for more or fewer."""
    if not trainer.state.epoch or trainer.args.ignore_data_skip:
        return
    # Allow a difference of up to one optimizer step. Trainer measures an epoch in batches, of which
    # the last may be short. So its fraction of an epoch can shift by up to a step if the same
    # samples are divided into other batches.
    optimizer_step = trainer.args.gradient_accumulation_steps / batches_per_epoch
    if abs(resumed_at - trainer.state.epoch) >= optimizer_step:
        log.warning(
            "Trainer had trained for %.6g epochs, but goes on in %r after %.6g, so samples are "
            "skipped or repeated. Resume with the same dataset, and keep "
            "per_device_train_batch_size * ranks * gradient_accumulation_steps the same",
            trainer.state.epoch,
            dataset_name,
            resumed_at,
        )


def find_progress(loader: Any) -> ReadProgress | None:
    """Return how far a loader has read, or None if it is not one of ours."""
    progress = getattr(loader, "_progress", None)
    return progress if isinstance(progress, ReadProgress) else None


def _find_trainer(cursor: Cursor) -> Any:
    """Return the Trainer among the callers that trains on this cursor's samples, or None."""
    module = sys.modules.get("transformers.trainer")
    if module is None:
        return None
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is vars(module):
            caller = frame.f_locals.get("self")
            if isinstance(caller, module.Trainer):
                progress = find_progress(caller.callback_handler.train_dataloader)
                return caller if progress is not None and progress.cursor is cursor else None
        frame = frame.f_back
    return None
