"""Have Lightning's loops go on where a checkpoint was saved.

Lightning infers that place from its counters of epochs and batches, each of which goes through
`ready`, `started`, `processed` and `completed`. What it does then depends on the hook that has
saved, and on `max_steps`. Here each resume either continues an epoch, or begins the next as usual.

`restarting` is Lightning's word for a resume that loads the loaders' states and the batch counters.
That is any resume within an epoch, and with `max_steps` also one after it.
"""

from __future__ import annotations

from typing import Any

from lightning.pytorch import Trainer
from torch.utils.data import DistributedSampler

from runtime.base import private_names

_RESUMING = private_names.Feature(
    "exact resuming",
    "lightning",
    "a resumed run may count an epoch twice, or repeat an earlier order of the samples",
)
_RESUMING_NAMES = (
    "fit_loop._data_fetcher.length",
    "fit_loop.epoch_loop._batches_that_stepped",
)


def correct_resumed_loops(trainer: Trainer, loader_states: list[dict[str, Any]]) -> None:
    """Correct the loops of a trainer that has read a checkpoint, before its first epoch."""
    fit_loop = trainer.fit_loop
    epochs = fit_loop.epoch_progress.current
    if not epochs.started or not _RESUMING.finds(trainer, *_RESUMING_NAMES):
        return
    if epochs.processed < epochs.ready:
        _continue_in_order_of_epoch(trainer, loader_states)
    elif fit_loop.restarting and _has_batches_left(trainer):
        # Mark the epoch as unfinished again. `max_steps` has cut it short, so Lightning goes on
        # with it, and would count it twice.
        for counter in (epochs, fit_loop.epoch_progress.total):
            counter.processed -= 1
            counter.completed = counter.processed
        fit_loop.update_restart_stage()
        _continue_in_order_of_epoch(trainer, loader_states)
    else:
        _begin_next_epoch(trainer)


def _continue_in_order_of_epoch(trainer: Trainer, loader_states: list[dict[str, Any]]) -> None:
    """Resume a `StatefulDataLoader` anew, since Lightning did so before it set the epoch."""
    loader = trainer.train_dataloader
    sampler = getattr(loader, "sampler", None)
    has_state = loader_states and hasattr(loader, "load_state_dict")
    if has_state and isinstance(sampler, DistributedSampler):
        sampler.set_epoch(trainer.current_epoch)
        loader.load_state_dict(loader_states[0])
        iter(trainer.fit_loop._data_fetcher)


def _has_batches_left(trainer: Trainer) -> bool:
    batches = trainer.fit_loop.epoch_loop.batch_progress
    return not batches.is_last_batch and batches.current.ready < trainer.num_training_batches


def _begin_next_epoch(trainer: Trainer) -> None:
    """Put the loops into the state that an uninterrupted run has between two epochs."""
    fit_loop = trainer.fit_loop
    epoch_loop = fit_loop.epoch_loop
    for counter in (fit_loop.epoch_progress.current, fit_loop.epoch_progress.total):
        counter.completed = counter.processed
    if epoch_loop.restarted_on_train_batch_end:
        epoch_loop.batch_progress.increment_completed()
        epoch_loop._batches_that_stepped += 1
    for loop in (fit_loop, epoch_loop, epoch_loop.val_loop):
        loop.on_iteration_done()  # This clears all flags of a resume.

    # Lightning made an iterator before it set the sampler's epoch. With the flags cleared, it makes
    # a new one. Prevent that for a loader without a length, since the first iterator has already
    # fetched a batch from it.
    if fit_loop._data_fetcher.length is None:
        # Lightning 2.5.0 lacks this flag, so it is not among the required names.
        fit_loop._resuming_from_checkpoint = True


def rewind_counters_after_epoch(trainer: Trainer) -> None:
    """After a completed epoch, set Lightning's counters as they were at its last batch's end.

    Otherwise the resume would not count as `restarting`, and would leave out the loaders' states.
    """
    epochs = trainer.fit_loop.epoch_progress
    batches = trainer.fit_loop.epoch_loop.batch_progress
    is_epoch_completed = epochs.current.completed == epochs.current.started
    # Rewind only an epoch that has had all its batches. When Lightning resumes from the end of a
    # batch, it resets the batch counters for the next epoch only if their count is complete.
    has_had_all_batches = batches.current.completed >= trainer.num_training_batches
    if not (is_epoch_completed and has_had_all_batches):
        return
    batches.is_last_batch = True
    for counter in (epochs.current, epochs.total):
        counter.processed -= 1
        counter.completed -= 1
    for counter in (batches.current, batches.total):
        counter.completed -= 1
    if _RESUMING.finds(trainer, *_RESUMING_NAMES):
        trainer.fit_loop.epoch_loop._batches_that_stepped -= 1  # This is the loggers' step.
