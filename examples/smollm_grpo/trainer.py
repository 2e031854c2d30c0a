"""The trainers: they shard the model with FSDP2, and learn from the generators' completions."""

import statistics
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

import runtime
from generator import WEIGHTS, add_lora, choose_device_and_dtype
from grpo import Sample, compute_loss
from task import load_problems

MAX_GRADIENT_NORM = 1.0
HELD_OUT_PROBLEMS_PER_CALL = 25


class Trainer:
    """One rank of the training. All ranks get the same samples, and each trains on a part."""

    def run(self) -> None:
        """Resume if there is a checkpoint, train, and export the model.

        A stop needs no code here. However the trainers end, their agents write the last held step.
        """
        self.prepare()
        self.resume()
        self.publish()
        self.evaluate_if_due()
        steps_left = max(self.config.steps - self.state["step"], 0)
        for groups in islice(self.batches, steps_left):
            self.train_step(list(chain(*groups)))
            # Every step is held in memory. Only a lost host needs one that is on disk already.
            is_durable = self.is_due(self.config.save_every)
            self.checkpoints.save(self.state, self.state["step"], durable=is_durable)
            self.publish()
            self.evaluate_if_due()
        self.checkpoints.wait_sync()
        self.export()

    def prepare(self) -> None:
        """Load the task and the pretrained model, and connect to the rest of the job."""
        self.worker = runtime.current_worker()
        self.config = config = SimpleNamespace(**self.worker.job_info.user_config)
        if config.group_size < 2 or config.temperature <= 0:
            raise ValueError("GRPO needs a group_size of 2 or more, and a temperature above 0")
        self.rank = dist.get_rank()
        problems, self.held_out_problems = load_problems()
        self.generators = runtime.RoleGroup("generator")
        self.batches = runtime.data.rollouts(
            problems,
            self.generators,
            "sample_group",
            global_batch_size=config.prompts_per_step,
            max_staleness=config.max_staleness,
            epochs=config.steps * config.prompts_per_step,  # That is enough for any task.
            shuffle=True,
            seed=config.seed,
        )

        device, dtype = choose_device_and_dtype()
        self.model = load_sharded_model(config.model, config.lora, device, dtype)
        parameters = self.model.named_parameters()
        trained = {name: weight for name, weight in parameters if weight.requires_grad}
        self.optimizer = torch.optim.AdamW(trained.values(), weight_decay=0.0)
        has_lora = config.lora > 0
        merges_lora = has_lora and config.engine == "sglang"  # It takes only whole models.
        self.sender = runtime.WeightSender(
            WEIGHTS,
            self.model,
            dtype=dtype,
            adapter_only=has_lora and not merges_lora,
            merge_lora=merges_lora,
        )
        self.checkpoints = runtime.CheckpointManager(Path(config.out, "checkpoints"), keep_last_n=2)
        self.state = {
            "model": trained if has_lora else self.model,  # Frozen weights need no saving.
            "optimizer": self.optimizer,
            "data": self.batches,
            "step": 0,
            "pretrained": config.model,
        }
        self.log(f"training {config.model} on {device.type}")

    def resume(self) -> None:
        """Restore the newest checkpoint, if there is one."""
        with suppress(FileNotFoundError):
            self.checkpoints.restore(self.state)
            self.log(f"resumed step {self.state['step']}")
        # Another model's weights may have the same shapes, and would then load unnoticed.
        if self.state["pretrained"] != self.config.model:
            raise ValueError(
                f"{self.config.out} holds a run of {self.state['pretrained']}, but config.model is "
                f"{self.config.model}: for a new run, pass --set config.out=NEW_FOLDER"
            )
        # From the reported steps, `peer-runtime why` tells how much work a restart has redone.
        self.worker.report(step=self.state["step"])
        # The job file's rate replaces that of the checkpoint.
        for group in self.optimizer.param_groups:
            group["lr"] = self.config.learning_rate

    def train_step(self, samples: list[Sample]) -> None:
        """Take one optimizer step on the mean loss per token."""
        world_size = dist.get_world_size()
        # FSDP2 averages the gradients of the ranks, where their sum is needed.
        scale = world_size / sum(len(sample.completion.tokens) for sample in samples)
        # A sample without an advantage adds nothing to the gradient.
        useful = [sample for sample in samples if sample.advantage != 0]
        batch_size = self.config.micro_batch_size * world_size
        gaps = []
        for start in range(0, len(useful), batch_size):
            batch = useful[start : start + batch_size]
            # Every rank must take part in every pass, since it holds a shard of the model.
            own_samples = batch[self.rank :: world_size] or [replace(batch[0], advantage=0.0)]
            loss, token_gaps = compute_loss(self.model, own_samples, self.config.temperature)
            (loss * scale).backward()
            gaps += token_gaps
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), MAX_GRADIENT_NORM)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.state["step"] += 1

        step = self.state["step"]
        reward = statistics.mean(sample.reward for sample in samples)
        line = f"step {step}/{self.config.steps}: reward {reward:.2f}"
        if gaps:
            gap = statistics.mean(gaps)
            self.worker.report(step=step, reward=reward, log_prob_gap=gap)
            self.log(f"{line}, log-prob gap {gap:.1e}")
        else:
            self.worker.report(step=step, reward=reward)
            self.log(f"{line}, no sample has an advantage")

    def publish(self) -> None:
        """Offer the weights to the generators."""
        self.sender.publish(version=self.state["step"])

    def evaluate_if_due(self) -> None:
        """Score the generators' greedy answers to the held-out problems, now and then."""
        if not self.is_due(self.config.evaluate_every):
            return
        step = self.state["step"]
        problems = self.held_out_problems
        size = HELD_OUT_PROBLEMS_PER_CALL
        parts = [problems[start : start + size] for start in range(0, len(problems), size)]
        with self.worker.phase("evaluation"):
            [answers] = runtime.data.rollouts(
                parts, self.generators, "answer", global_batch_size=len(parts)
            )
        reward = statistics.mean(sample.reward for sample in chain(*answers))
        self.log(f"held-out reward at step {step}: {reward:.2f}, such as {answers[0][0].text!r}")

    def export(self) -> None:
        """Write the model or its adapter as a folder that `from_pretrained` loads."""
        folder = Path(self.config.out, "adapter" if self.config.lora > 0 else "model")
        with self.worker.phase("export"):
            on_rank_0 = StateDictOptions(full_state_dict=True, cpu_offload=True)
            weights = get_model_state_dict(self.model, options=on_rank_0)
            if self.rank == 0:
                self.model.save_pretrained(folder, state_dict=weights)
                AutoTokenizer.from_pretrained(self.config.model).save_pretrained(folder)
        self.log(f"exported step {self.state['step']} to {folder}")

    def is_due(self, interval: int) -> bool:
        """Return whether this step is the last, or a multiple of `interval`."""
        return self.state["step"] % interval == 0 or self.state["step"] == self.config.steps

    def log(self, text: str) -> None:
        """Print on rank 0 only."""
        if self.rank == 0:
            print(text, flush=True)


def load_sharded_model(name: str, lora_rank: int, device: torch.device, dtype: torch.dtype) -> Any:
    """Return the model sharded over all ranks. It has float32 weights and computes in `dtype`."""
    # The model stays in evaluation mode, since dropout would make it differ from the generators'.
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    if lora_rank > 0:
        model = add_lora(model, lora_rank)
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    precision = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    layers = [part for part in model.modules() if type(part).__name__ in model._no_split_modules]
    for part in (*layers, model):
        fully_shard(part, mesh=mesh, mp_policy=precision)
    return model
