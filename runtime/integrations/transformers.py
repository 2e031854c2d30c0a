"""Connect the `Trainer` of transformers, and so TRL's trainers, to the job that runs it.

Trainer keeps writing and reading its own checkpoints. After each optimizer step it calls
`on_step_end`, and then logs, evaluates and saves, in this order, as `control` says.
"""

from __future__ import annotations

import json
import logging
import os
import re
import zipfile
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import reduce
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import (
    EarlyStoppingCallback,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from runtime.base import private_names
from runtime.base.annotations import read_signature
from runtime.base.checks import check_int
from runtime.errors import MisuseError
from runtime.integrations.data_workers import shield_data_workers, warn_of_unshielded_workers
from runtime.integrations.stop_signal import StopSignalListener
from runtime.integrations.trainer_holding import find_holder, install_holder, start_holding
from runtime.integrations.trainer_resume import (
    RANDOM_STATE_FILES,
    check_ranks_begin_at_same_step,
    drop_gradients_of_extra_step,
    save_data_description,
    set_epoch_of_sampler,
    warn_if_model_only,
    warn_of_changed_arguments,
    warn_of_inexact_resume,
)
from runtime.integrations.trainer_weights import (
    RenamedWeightsLoader,
    find_resumed_checkpoint,
    load_renamed_weights,
)
from runtime.integrations.training import (
    EVALUATION,
    SAVING,
    CurrentPhase,
    find_caller,
    report_checkpoint,
    report_progress,
)
from runtime.worker.signals import STOPPED_EXIT_CODE

__all__ = ["RuntimeTrainerCallback", "find_last_checkpoint"]

log = logging.getLogger(__name__)

_FINISHING = "finishing"
"""The phase after the last step, in which Trainer may load its best model."""

_CHECKPOINT_NAME = re.compile(rf"{PREFIX_CHECKPOINT_DIR}-(\d+)")

_SAVING_AT_ONCE = private_names.Feature(
    "stopping during an evaluation",
    "transformers",
    "after SIGTERM, Trainer finishes the evaluation and one more step before it saves",
)


class RuntimeTrainerCallback(TrainerCallback):  # type: ignore[misc]
    """Reports steps and metrics to the job, and saves and stops on SIGTERM. List it last.

    When any rank is asked to stop, all ranks finish their optimizer step, or break off their
    evaluation, and save a checkpoint. Then `trainer.train()` raises `SystemExit(143)`. This also
    works under plain python and torchrun. With `EarlyStoppingCallback` or a plateau scheduler, an
    evaluation is finished first. If the request comes in the last step, `train()` returns as usual.
    `hyperparameter_search` is ended without a save.

    Evaluations and saves are phases, which count as a hang only after `phase_timeout` seconds.

    With `hold_steps=10`, every tenth step is held in memory, and the newest is written when the
    ranks end. Such a training must resume from `find_last_checkpoint(trainer)`.
    """

    def __init__(
        self, *, phase_timeout: float | None = None, hold_steps: int | None = None
    ) -> None:
        self._hold_steps = None if hold_steps is None else check_int("hold_steps", hold_steps, 1)
        self._phase = CurrentPhase(phase_timeout)
        self._stop_signal = StopSignalListener()
        self._weights_loader = RenamedWeightsLoader()
        self._may_stop = False
        """True between two optimizer steps of a training that is not at its end."""
        self._awaits_evaluation = False
        """True while a stop is put off for an evaluation that steers the training."""
        self._owes_evaluation = False
        """True from when an evaluation is due until it is finished."""
        self._is_steered_by_metrics = False
        self._was_finished = False
        """True after a resume from the last step. Within an epoch, Trainer then runs one more."""
        self._resumable_step = 0
        """The step from which a new start would go on."""
        self._can_save_at_once = _check_private_save()
        shield_data_workers()  # An evaluation before the training may start some that persist.

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore a pickle, with first values for the attributes that its release did not have."""
        RuntimeTrainerCallback.__init__(self)
        self.__dict__.update(state)

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._weights_loader.put_first(find_caller(Trainer))

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **event: Any
    ) -> None:
        if getattr(args, "enable_jit_checkpoint", False):
            raise MisuseError(
                "RuntimeTrainerCallback and enable_jit_checkpoint=True would both save on SIGTERM: "
                "leave out enable_jit_checkpoint"
            )
        check_ranks_begin_at_same_step(args, state)
        self._catch_up_if_added_later(args, state)
        trainer = find_caller(Trainer)
        if self._hold_steps is not None:
            start_holding(trainer, self._hold_steps)
        if state.global_step > 0:
            set_epoch_of_sampler(trainer)
            warn_of_changed_arguments(trainer)
            holder = find_holder(trainer)
            if holder is None or not holder.has_restored:
                warn_of_inexact_resume(trainer)
        self._was_finished = 0 < state.max_steps <= state.global_step
        self._is_steered_by_metrics = _is_steered_by_metrics(trainer)
        if state.is_world_process_zero:
            warn_of_unshielded_workers(event.get("train_dataloader"))
        self._resumable_step = state.global_step
        self._allow_stop(args, state, control)
        # A search is not resumed from a checkpoint, so SIGTERM keeps ending it at once.
        if not state.is_hyper_param_search:
            self._stop_signal.watch()
        report_progress(state.global_step)
        if args.eval_on_start:
            self._phase.begin(EVALUATION)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._may_stop = False
        self._awaits_evaluation = False
        self._phase.end()

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if self._was_finished:
            drop_gradients_of_extra_step(find_caller(Trainer))

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if self._was_finished:
            control.should_save = False
        report_progress(state.global_step)
        self._allow_stop(args, state, control)
        if self._agree_to_stop(args):
            # An evaluation would come before the save, and could use up the time that is left.
            control.should_evaluate = False
            control.should_save = True
            args.save_only_model = False
        self._begin_next_phase(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if self._was_finished:
            control.should_save = False
        self._allow_stop(args, state, control)
        self._begin_next_phase(control)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **event: Any
    ) -> None:
        report_progress(state.global_step, event.get("logs"))

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._phase.begin(EVALUATION)
        self._owes_evaluation = True
        if self._awaits_evaluation:
            return
        # Trainer gathers the results of each batch, so all ranks come here equally often.
        if self._can_exit_now(state) and self._agree_to_stop(args):
            self._save_now_and_exit(args, state)

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._owes_evaluation = False
        if self._awaits_evaluation:  # This stays set, since more datasets may follow.
            self._may_stop = True
            if self._agree_to_stop(args):
                # Trainer steps a plateau scheduler before it saves, and `on_save` then exits.
                control.should_save = True
                args.save_only_model = False
        if control.should_training_stop:  # Early stopping decides in this event.
            self._may_stop = False
        if args.save_strategy == "best" and _is_within_training():
            # Trainer decides only after this call whether it saves.
            self._phase.begin(SAVING)
        else:
            self._begin_next_phase(control)

    def on_predict(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._owes_evaluation = False
        self._begin_next_phase(control)

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        checkpoint = Path(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
        trainer = find_caller(Trainer)
        is_reporting = state.is_world_process_zero and not state.is_hyper_param_search
        if is_reporting:
            save_data_description(checkpoint, trainer)
        # The ranks meet in any case: the checkpoint is whole only when all have written.
        is_asked_to_stop = _is_true_in_any_rank(self._stop_signal.has_arrived, args)
        if not args.save_only_model:
            self._resumable_step = state.global_step
            holder = find_holder(trainer)
            # An earlier callback may have moved the checkpoint away.
            if holder is not None and checkpoint.is_dir():
                holder.drop_steps_before(state.global_step)
        if is_reporting:
            report_checkpoint(state.global_step, os.path.abspath(checkpoint))
        if control.should_training_stop:  # A restored early stopping is listed after this callback.
            self._may_stop = False
        if is_asked_to_stop and self._may_stop and self._can_exit_now(state):
            self._save_now_and_exit(args, state)
        self._begin_next_phase(control)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if state.is_world_process_zero:
            _warn_if_save_model_writes_nothing(find_caller(Trainer))
        self._leave_training()

    def _catch_up_if_added_later(self, args: TrainingArguments, state: TrainerState) -> None:
        """Do what the loader of weights has missed, since `add_callback` causes no event."""
        trainer = find_caller(Trainer)
        callbacks = trainer.callback_handler.callbacks
        if self._weights_loader in callbacks:
            return
        self._weights_loader.put_first(trainer)
        if state.global_step == 0:
            return

        has_loaded = load_renamed_weights(trainer, find_resumed_checkpoint(args, state))
        # The callbacks of transformers itself keep no weights.
        too_early = [
            type(callback).__name__
            for callback in callbacks[: callbacks.index(self)]
            if not callback.on_train_begin.__module__.startswith("transformers.")
        ]
        if has_loaded and too_early and state.is_world_process_zero:
            log.warning(
                "on_train_begin of %s has run before these weights were loaded, so a copy of the "
                "model that was made there is wrong: write Trainer(callbacks=[..., "
                "RuntimeTrainerCallback()]) in place of add_callback",
                ", ".join(too_early),
            )

    def _allow_stop(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> None:
        """Allow a stop from here on, or after an evaluation that is due and steers the training."""
        # A training that is over returns as usual, and a trial of a search is not resumed.
        is_resumable = not control.should_training_stop and not state.is_hyper_param_search
        # Trainer does not make up for an evaluation. It asks for an epoch's only after the step.
        is_epoch_over = float(state.epoch or 0).is_integer()
        is_due = control.should_evaluate or (args.eval_strategy == "epoch" and is_epoch_over)
        self._owes_evaluation = is_due
        self._awaits_evaluation = is_resumable and is_due and self._is_steered_by_metrics
        self._may_stop = is_resumable and not self._awaits_evaluation

    def _agree_to_stop(self, args: TrainingArguments) -> bool:
        """Return whether to stop here. All ranks call this together, and get the same answer."""
        return self._may_stop and _is_true_in_any_rank(self._stop_signal.has_arrived, args)

    def _begin_next_phase(self, control: TrainerControl) -> None:
        """Declare what Trainer does next, since it has no event for the beginning of that."""
        if control.should_evaluate:
            self._phase.begin(EVALUATION)
        elif control.should_save:
            self._phase.begin(SAVING)
        elif control.should_training_stop and _is_within_training():
            self._phase.begin(_FINISHING)
        else:
            self._phase.end()

    def _can_exit_now(self, state: TrainerState) -> bool:
        """Return whether this step is saved or can be. If not, the next step's end saves."""
        return self._can_save_at_once or state.global_step == self._resumable_step

    def _save_now_and_exit(self, args: TrainingArguments, state: TrainerState) -> None:
        """Save this step unless that is done, and end the program."""
        if state.global_step != self._resumable_step:
            # `control` cannot break off an evaluation, so this saves as Trainer itself would.
            trainer = find_caller(Trainer)
            self._phase.begin(SAVING)
            args.save_only_model = False
            trainer._save_checkpoint(trainer.model_wrapped, trial=None)
            # This also calls our own `on_save`, which comes back here and exits.
            trainer.callback_handler.on_save(args, state, trainer.control)

        if state.is_world_process_zero:
            log.warning("stopped at step %d of %d", state.global_step, state.max_steps)
            if self._owes_evaluation and state.global_step > 0:
                log.warning(
                    "the evaluation of this step is left out, and a resume does not make up for "
                    "it. So the resumed run may draw other random numbers than an uninterrupted "
                    "one, as for dropout, and this step cannot become the best one"
                )
        # No rank may end before rank 0 has told the job: a launcher would end the others with it.
        _is_true_in_any_rank(True, args)
        self._leave_training()
        # With `control.should_training_stop`, `train()` would return as if it had finished. Before
        # that it would load the best model, and with `save_total_limit=1` delete this checkpoint.
        raise SystemExit(STOPPED_EXIT_CODE)

    def _leave_training(self) -> None:
        self._may_stop = False
        self._awaits_evaluation = False
        self._phase.end()
        self._stop_signal.unwatch()


def find_last_checkpoint(output_dir: Trainer | str | os.PathLike[str]) -> str | None:
    """Return the last checkpoint of a Trainer, or in its folder, for `resume_from_checkpoint`.

    Return None if there is none, as at the first start. A checkpoint that a killed process has
    left half written is passed over with a warning.

    Given the Trainer itself, this also finds a step that `hold_steps` has held. It then returns a
    temporary folder, which serves only that Trainer's next `train()`.
    """
    holder = None
    if isinstance(output_dir, Trainer):
        holder = install_holder(output_dir)
        output_dir = output_dir.args.output_dir
    step, folder = _find_last_whole_checkpoint(Path(output_dir))

    if holder is not None:
        held_step = holder.find_newest_step()
        # Of two equal steps, the held one is the later: it includes the events of an epoch's end.
        if held_step is not None and held_step >= step:
            return holder.prepare_resume(held_step)
    if folder is None:
        return None
    warn_if_model_only(folder)
    return str(folder)


def _find_last_whole_checkpoint(output_dir: Path) -> tuple[int, Path | None]:
    """Return the step and the folder of Trainer's own last checkpoint, or 0 and None."""
    folders_by_step = {}
    for folder in output_dir.glob(f"{PREFIX_CHECKPOINT_DIR}-*"):
        match = _CHECKPOINT_NAME.fullmatch(folder.name)
        if match and folder.is_dir():
            folders_by_step[int(match[1])] = folder

    for step in sorted(folders_by_step, reverse=True):
        folder = folders_by_step[step]
        if _is_whole(folder):
            return step, folder
        log.warning("%s was not written to its end, so it is passed over", folder)
    return 0, None


def _is_steered_by_metrics(trainer: Any) -> bool:
    """Return whether evaluations decide on the learning rate, or on the end of the training."""
    callbacks = trainer.callback_handler.callbacks
    may_stop_early = any(isinstance(each, EarlyStoppingCallback) for each in callbacks)
    # Not every version of transformers has `GreedyLR`, so it is known by its name.
    is_greedy = type(trainer.lr_scheduler).__name__ == "GreedyLR"
    return may_stop_early or is_greedy or isinstance(trainer.lr_scheduler, ReduceLROnPlateau)


def _warn_if_save_model_writes_nothing(trainer: Any) -> None:
    """Warn of the setting of FSDP with which `save_model` returns without a file or a word."""
    if not trainer.is_fsdp_enabled:
        return
    if "SHARDED_STATE_DICT" in str(trainer.accelerator.state.fsdp_plugin.state_dict_type):
        log.warning(
            "with SHARDED_STATE_DICT, trainer.save_model() writes nothing. Before it, call "
            'trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")'
        )


def _check_private_save() -> bool:
    """Return whether Trainer has the private method that saves, with the known parameters."""
    if not _SAVING_AT_ONCE.finds(Trainer, "_save_checkpoint"):
        return False
    try:
        read_signature(Trainer._save_checkpoint).bind("self", "model", trial=None)
    except TypeError:
        _SAVING_AT_ONCE.say_off("has other parameters for Trainer._save_checkpoint")
        return False
    return True


def _is_whole(checkpoint: Path) -> bool:
    """Return whether the files that Trainer writes last are whole."""
    # Rank 0 writes this after the weights and the optimizer.
    try:
        json.loads((checkpoint / TRAINER_STATE_NAME).read_bytes())
    except (FileNotFoundError, ValueError):
        return False
    # Each other rank ends with its random generators, and rank 0 does not wait for that.
    return all(zipfile.is_zipfile(path) for path in checkpoint.glob(RANDOM_STATE_FILES))


def _is_true_in_any_rank(flag: bool, args: TrainingArguments) -> bool:
    """Wait for all ranks, and return whether any of them has given True."""
    if args.world_size == 1:
        return flag
    votes = reduce(torch.tensor(int(flag), device=args.device), reduction="sum")
    return bool(votes.item())


def _is_within_training() -> bool:
    """Return whether `train()` has caused the present event. `evaluate()` also works alone."""
    trainer = find_caller(Trainer)
    return trainer is not None and bool(trainer.is_in_train)
