"""Load the weights that Trainer leaves out when it reads one of its own checkpoints.

transformers saves some models under the names of their original files, as it does the experts of a
mixture. `from_pretrained` converts those back. Trainer does not, and goes on with the values that
the model had before (transformers#48805).
"""

from __future__ import annotations

import functools
import json
import logging
import os
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from transformers import (
    PreTrainedModel,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from runtime.base.private_names import find_caller
from runtime.errors import MisuseError
from runtime.integrations.training import find_callers_argument

log = logging.getLogger(__name__)


class RenamedWeightsLoader(TrainerCallback):  # type: ignore[misc]
    """Completes the model after Trainer has read a checkpoint, before other callbacks see it."""

    def put_first(self, trainer: Any) -> None:
        handler = trainer.callback_handler
        others = [callback for callback in handler.callbacks if callback is not self]
        # Assign a new list instead of changing the old one, over which Trainer is iterating.
        handler.callbacks = [self, *others]

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if state.global_step > 0:
            load_renamed_weights(find_caller(Trainer), find_resumed_checkpoint(args, state))

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        if args.load_best_model_at_end and state.best_model_checkpoint is not None:
            load_renamed_weights(find_caller(Trainer), Path(state.best_model_checkpoint))


def find_resumed_checkpoint(args: TrainingArguments, state: TrainerState) -> Path:
    """Return the folder that the present call of `train` has just read."""
    # By now, `train` has replaced True with the folder that it has found.
    given = find_callers_argument(Trainer.train, "resume_from_checkpoint")
    if isinstance(given, str | os.PathLike):
        return Path(given)
    return Path(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")


def load_renamed_weights(trainer: Any, checkpoint: Path) -> bool:
    """Load the tensors that `checkpoint` has under other names. Return whether there are any."""
    # Skip FSDP and DeepSpeed. They write files of their own, in which no tensor is renamed.
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return False
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    if not isinstance(model, PreTrainedModel):
        return False
    saved_names = _list_saved_names(checkpoint)
    own_tensors = model.state_dict()
    left_out = {name: tensor for name, tensor in own_tensors.items() if name not in saved_names}
    has_unknown_names = not saved_names <= own_tensors.keys()
    if not left_out or not has_unknown_names:
        return False

    float_dtypes = {tensor.dtype for tensor in left_out.values() if tensor.is_floating_point()}
    widest_dtype = functools.reduce(torch.promote_types, float_dtypes, model.dtype)
    try:
        converted, report = type(model).from_pretrained(
            checkpoint, dtype=widest_dtype, output_loading_info=True
        )
    except TypeError as error:
        parameters = model.named_parameters()
        if any(parameter.requires_grad and name in left_out for name, parameter in parameters):
            raise MisuseError(
                f"Trainer has not loaded {len(left_out)} tensors from {checkpoint}, such as "
                f"{next(iter(left_out))!r}, and neither can from_pretrained ({error}): let "
                f"{type(model).__name__} take all its arguments from its config"
            ) from error
        # Go on as Trainer does, since frozen tensors have not changed in the training.
        return False

    # Skip the tensors that the files do not have under any name. In `converted` they have random
    # values.
    found = left_out.keys() - set(report["missing_keys"])
    values = {name: tensor for name, tensor in converted.state_dict().items() if name in found}
    model.load_state_dict(values, strict=False)
    if trainer.is_world_process_zero():
        log.warning(
            "%d of the keys that Trainer has called missing are in %s under other names, and "
            "have now been loaded",
            len(values),
            checkpoint,
        )
    return bool(values)


def _list_saved_names(checkpoint: Path) -> set[str]:
    """Return the names of a whole model's saved tensors. An adapter's checkpoint has none."""
    if (checkpoint / SAFE_WEIGHTS_NAME).exists():
        with safe_open(checkpoint / SAFE_WEIGHTS_NAME, framework="pt") as file:
            return set(file.keys())
    if (checkpoint / SAFE_WEIGHTS_INDEX_NAME).exists():
        index = json.loads((checkpoint / SAFE_WEIGHTS_INDEX_NAME).read_bytes())
        return set(index["weight_map"])
    return set()
