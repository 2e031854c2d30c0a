"""Let trainings with `hold_steps` fail, and compare each with an undisturbed one.

Held steps are written only when the ranks end, so a task needs a job with two restarts. Each start
takes all trainings to their next failure, and then one rank is killed.
"""

import functools
import json
import os
import signal
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import tiny
import torch
import torch.distributed as dist
from peft import get_peft_model
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback
from with_transformers import (
    make_grpo_trainer,
    make_lora_config,
    make_sft_trainer,
    make_shuffling_trainer,
    make_trainer,
)

import runtime
from runtime.integrations.transformers import RuntimeTrainerCallback, find_last_checkpoint

RESTARTS = 2
EVALUATING = {"eval_strategy": "steps", "eval_steps": 2}
# The loss falls, so the first evaluation stays the best.
HIGHEST_LOSS = {"metric_for_best_model": "loss", "greater_is_better": True}


class Failure(NamedTuple):
    event: str
    finished_steps: int
    resumed_step: int


class Training(NamedTuple):
    make: Any
    hold_steps: int
    failures: list[Failure]
    """One for each restart."""


class FailAt(TrainerCallback):
    def __init__(self, failure):
        def fail_at_step(args, state, control, **_):
            if state.global_step == failure.finished_steps:
                raise InterruptedError

        setattr(self, failure.event, fail_at_step)


class NoteFirstStep(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        self.step = state.global_step


class DrawNumbers(TrainerCallback):
    """Uses the generator in the events in which steps are held."""

    def on_step_begin(self, args, state, control, **_):
        torch.rand(1)

    on_epoch_begin = on_step_begin


class Normalized(torch.nn.Module):
    """A model with a frozen layer, and with buffers that change."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = torch.nn.Embedding(len(tiny.WORDS), 16).requires_grad_(False)
        self.norm = torch.nn.BatchNorm1d(16)
        self.head = torch.nn.Linear(16, len(tiny.WORDS))

    def forward(self, input_ids, labels):
        logits = self.head(self.norm(self.frozen(input_ids.flatten())))
        return {"loss": torch.nn.functional.cross_entropy(logits, labels.flatten())}


class ChangeFrozen(TrainerCallback):
    """Changes a frozen layer, as the moving average of a teacher does."""

    def on_step_end(self, args, state, control, model, **_):
        model.frozen.weight.mul_(0.9)


def make_plain(folder):
    return make_trainer(folder, callbacks=[DrawNumbers()], **EVALUATING)


def make_keeping_the_best(folder):
    saving = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 1}
    return make_trainer(folder, load_best_model_at_end=True, **EVALUATING | HIGHEST_LOSS | saving)


def make_steered(folder):
    """Return a training that halves its rate after each epoch but the first, and stops early."""
    return make_trainer(
        folder,
        callbacks=[EarlyStoppingCallback(2)],
        max_steps=20,
        eval_strategy="epoch",
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"mode": "max", "factor": 0.5, "patience": 0},
        **HIGHEST_LOSS,
    )


def make_scaled(folder):
    trainer = make_trainer(folder, Normalized)
    trainer.add_callback(ChangeFrozen())
    # Trainer makes a scaler only on GPUs.
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=1 / 64, growth_interval=2)
    return trainer


def make_adapter():
    return get_peft_model(tiny.make_model(), make_lora_config())


# An epoch has three steps.
WITHIN_STEPS = [Failure("on_substep_end", 3, 3), Failure("on_pre_optimizer_step", 5, 5)]
IN_EVALUATIONS = [Failure("on_substep_end", 2, 2), Failure("on_prediction_step", 4, 3)]
ON_CPUS = {
    "plain": Training(make_plain, 1, IN_EVALUATIONS),
    # Trainer's own steps outdate the held ones, at first one in memory and then a written one.
    "saving": Training(
        functools.partial(make_shuffling_trainer, save_strategy="steps", save_steps=3),
        2,
        [Failure("on_substep_end", 3, 3), Failure("on_substep_end", 4, 4)],
    ),
    # Trainer's own step is the newer one at first.
    "best": Training(
        make_keeping_the_best, 5, [Failure("on_step_end", 4, 2), Failure("on_step_end", 6, 5)]
    ),
    "steered": Training(
        make_steered, 3, [Failure("on_step_end", 5, 3), Failure("on_substep_end", 6, 6)]
    ),
    "scaled": Training(make_scaled, 1, WITHIN_STEPS),
    "sft": Training(make_sft_trainer, 1, WITHIN_STEPS),
    # The second start fails before it has held a step of its own.
    "grpo": Training(
        functools.partial(make_grpo_trainer, num_iterations=2),
        2,
        [Failure("on_substep_end", 3, 2), Failure("on_step_end", 4, 2)],
    ),
}

make_sharded = functools.partial(
    make_trainer, fsdp=True, fsdp_config={"version": 2}, max_steps=5, **EVALUATING
)
ON_GPUS = {
    "float16": Training(functools.partial(make_trainer, fp16=True), 1, WITHIN_STEPS),
    "sharded": Training(make_sharded, 1, IN_EVALUATIONS),
    "adapter": Training(
        functools.partial(make_sharded, make_model=make_adapter), 1, IN_EVALUATIONS
    ),
}


def describe_result(trainer):
    """Return what must be equal after a disturbed and an undisturbed training."""
    tensors = trainer.model.state_dict(keep_vars=True).values()
    tensors = [getattr(each, "ds_tensor", each) for each in tensors]
    shards = [each.to_local() if hasattr(each, "to_local") else each for each in tensors]
    evaluations = [line for line in trainer.state.log_history if "eval_loss" in line]
    scaler = trainer.accelerator.scaler
    return {
        "tensors": [shard.tolist() for shard in shards],
        "steps": trainer.state.global_step,
        "evaluations": [[line["step"], line["eval_loss"]] for line in evaluations],
        "scaler": scaler and scaler.state_dict(),
    }


def train(trainer, hold_steps=1):
    trainer.add_callback(RuntimeTrainerCallback(hold_steps=hold_steps))
    trainer.train(resume_from_checkpoint=find_last_checkpoint(trainer))


def advance(name, training, start):
    """Take a training to its next failure. After the last one, finish it and check the result."""
    trainer = training.make(name)
    first = NoteFirstStep()
    trainer.add_callback(first)
    if start < RESTARTS:
        trainer.add_callback(FailAt(training.failures[start]))
        with pytest.raises(InterruptedError):
            train(trainer, training.hold_steps)
    else:
        train(trainer, training.hold_steps)
        result = json.dumps(describe_result(trainer))
        undisturbed = training.make(f"{name}-undisturbed")
        undisturbed.train()
        is_equal = result == json.dumps(describe_result(undisturbed))
        assert is_equal, f"{name} differs from an undisturbed training"
    expected_step = training.failures[start - 1].resumed_step if start else 0
    assert first.step == expected_step, f"{name} has begun at step {first.step}"


def advance_all(trainings):
    start = runtime.current_worker().actor_info.restart_count
    for name, training in trainings.items():
        advance(name, training, start)
    if start < RESTARTS:
        # Only a start whose checks have all passed leaves this file.
        Path(f"start-{start}-rank-{tiny.RANK}").touch()
        dist.barrier()
        if tiny.RANK == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        while True:
            signal.pause()
    assert len(list(Path().glob("start-*"))) == RESTARTS * dist.get_world_size()


def check_on_cpus():
    if runtime.current_worker().actor_info.restart_count == 1:
        assert runtime.CheckpointManager("saving/_held").list_checkpoints_sync() == []
    advance_all(ON_CPUS)
    assert not list(Path("saving/_held").glob("checkpoint-*"))
    held = runtime.CheckpointManager("sft/_held").restore()["model"]
    assert held
    assert all("lora_" in name for name in held)
    check_refusals()


def check_on_fewer_ranks():
    os.chdir("../trainer_holds.check_on_cpus")
    check_another_base_model_is_refused()


def check_another_base_model_is_refused():
    trainer = make_sft_trainer("sft")
    trainer.model.get_input_embeddings().weight.mul_(2)
    with pytest.raises(runtime.MisuseError, match=r"a model that differs in \S*wte"):
        train(trainer)


def check_on_gpus():
    advance_all(ON_GPUS)


def check_refusals():
    def expect_refusal(text):
        return pytest.raises(runtime.MisuseError, match=text)

    with expect_refusal("hold_steps=0"):
        RuntimeTrainerCallback(hold_steps=0)

    for folder, resume in (("new", None), ("best", True)):
        trainer = make_trainer(folder, callbacks=[RuntimeTrainerCallback(hold_steps=1)])
        with expect_refusal("would never resume from"):
            trainer.train(resume_from_checkpoint=resume)

    trainer = make_trainer("plain", callbacks=[RuntimeTrainerCallback(hold_steps=1)])
    find_last_checkpoint(trainer)
    with expect_refusal("begins at step 0, but plain/_held already has step"):
        trainer.train()

    check_another_base_model_is_refused()
    with expect_refusal("a model that differs in"):
        train(make_trainer("scaled"))
    with expect_refusal("write a multiple of 2"):
        train(make_grpo_trainer("new", num_iterations=2), hold_steps=3)
    with expect_refusal("auto_find_batch_size=True"):
        train(make_trainer("new", auto_find_batch_size=True))

    runtime.CheckpointManager("newer/_held").save({"notes": {"format": 2}}, 1).committed.result()
    with pytest.raises(runtime.CheckpointError, match="has format 2: upgrade peer-runtime"):
        find_last_checkpoint(make_trainer("newer"))

    class ReadingMore(Trainer):
        def _load_optimizer_and_scheduler(self, checkpoint):
            super()._load_optimizer_and_scheduler(checkpoint)

    with expect_refusal("ReadingMore, which has its own _load_optimizer_and_scheduler"):
        train(ReadingMore(tiny.make_model(), trainer.args, train_dataset=trainer.train_dataset))
