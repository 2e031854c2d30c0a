"""The trainers: they shard the model with FSDP2, and learn from the generators' completions."""

import random
import statistics
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import runtime
from generator import WEIGHTS, choose_device_and_dtype
from grpo import Sample, assign_advantages, compute_log_probs, compute_loss
from task import compute_reward, load_problems

Problem = dict[str, Any]
"""What `load_problems` lists. The trainer reads only the chat under "messages"."""

MAX_GRADIENT_NORM = 1.0


class Trainer:
    """One rank of the training. Rank 0 also calls the generators, prints and exports."""

    def run(self) -> None:
        """Resume if there is a checkpoint, train, and export the model.

        A stop needs no code here. However the trainers end, their agents write the last held step.
        """
        self.prepare()
        self.resume()
        self.publish_weights()
        if self.is_due(self.config.evaluate_every):
            self.evaluate()
        while self.step < self.config.steps:
            self.train_step()
            # Every step is held in memory. Only a lost host needs one that is on disk already.
            is_durable = self.is_due(self.config.save_every)
            self.checkpoints.save(self.collect_state(), self.step, durable=is_durable)
            self.publish_weights()
            if self.is_due(self.config.evaluate_every):
                self.evaluate()
        self.checkpoints.wait_sync()
        if self.rank == 0:
            self.export()

    def prepare(self) -> None:
        """Load the task and the pretrained model, and connect to the rest of the job."""
        self.worker = runtime.current_worker()
        self.config = SimpleNamespace(**self.worker.job_info.user_config)
        if self.config.group_size < 2 or self.config.temperature <= 0:
            raise ValueError("GRPO needs a group_size of 2 or more, and a temperature above 0")
        self.rank = dist.get_rank()
        self.step = 0
        self.problems, self.held_out_problems = load_problems()
        if len(self.problems) < self.config.prompts_per_step or not self.held_out_problems:
            raise ValueError(
                f"load_problems() returned {len(self.problems)} problems to train on and "
                f"{len(self.held_out_problems)} to hold out: it must return at least "
                f"{self.config.prompts_per_step} (config.prompts_per_step) and 1"
            )
        self.tokenizer = AutoTokenizer.from_pretrained(self.config.model)

        device, dtype = choose_device_and_dtype()
        self.has_lora = self.config.lora > 0
        self.model = load_sharded_model(self.config.model, self.config.lora, device, dtype)
        parameters = self.model.named_parameters()
        self.trained = {name: weight for name, weight in parameters if weight.requires_grad}
        self.optimizer = torch.optim.AdamW(self.trained.values(), weight_decay=0.0)
        self.sender = runtime.WeightSender(
            WEIGHTS, self.model, dtype=dtype, merge_lora=self.has_lora
        )
        self.checkpoint_folder = Path(self.config.out, "checkpoints")
        self.checkpoints = runtime.CheckpointManager(self.checkpoint_folder, keep_last_n=2)
        # If a generator dies, its call is repeated in the process that replaces it.
        self.generators = runtime.RoleGroup("generator").options(retry=3, idempotent=True)
        self.log(f"training {self.config.model} on {device.type}")

    def collect_state(self) -> dict[str, object]:
        """Return all that a resume needs. Prompts and seeds follow from the step."""
        state = {
            "model": self.model,
            "optimizer": self.optimizer,
            "step": self.step,
            "pretrained": self.config.model,
        }
        if self.has_lora:
            from peft import get_peft_model_state_dict

            state["model"] = dict(self.trained)  # The frozen weights need no copy at each step.
            state["adapter"] = get_peft_model_state_dict(self.model)  # This is for the export.
        return state

    def resume(self) -> None:
        """Restore the newest checkpoint, if there is one."""
        with suppress(FileNotFoundError):
            # Another model's weights may have the same shapes, and would then load unnoticed.
            pretrained = self.checkpoints.restore({"pretrained": ""})["pretrained"]
            if pretrained != self.config.model:
                raise ValueError(
                    f"{self.checkpoint_folder} holds a run of {pretrained}, but config.model is "
                    f"{self.config.model}: for a new run, pass --set config.out=NEW_FOLDER"
                )
            self.step = self.checkpoints.restore(self.collect_state())["step"]
            self.log(f"resumed step {self.step} from {self.checkpoint_folder}")
        # From the reported steps, `peer-runtime why` tells how much work a restart has redone.
        self.worker.report(step=self.step)
        # The job file's rate replaces that of the checkpoint.
        for group in self.optimizer.param_groups:
            group["lr"] = self.config.learning_rate

    def publish_weights(self) -> None:
        """Offer this rank's shard to the generators, and wait until all ranks have done so."""
        # After a resume the version may go back. Generators fetch the one published last.
        self.sender.publish(version=self.step)
        dist.barrier()
        self.compare_log_probs()

    def compare_log_probs(self) -> None:
        """Report how far the generators' log-probabilities are from the trainers', on one prompt.

        A gap that is more than rounding means that they do not run the model that is trained.
        """
        tokens = self.tokenizer.apply_chat_template(self.problems[0]["messages"], return_dict=False)
        own = compute_log_probs(self.model, tokens)  # Every rank has a shard, so all take part.
        self.model.reshard()
        if self.rank == 0:
            answers = self.generators.call("compute_log_probs", tokens).result()
            gap = (torch.tensor(answers) - torch.tensor(own)).abs().mean(dim=1).max().item()
            self.worker.report(step=self.step, log_prob_gap=gap)
            self.log(f"version {self.step}: the generators' log-probabilities differ by {gap:.1e}")

    def train_step(self) -> None:
        """Sample with the current weights, and take one optimizer step."""
        started = time.monotonic()
        shared = [self.sample_groups() if self.rank == 0 else None]
        dist.broadcast_object_list(shared)
        samples = shared[0]
        self.accumulate_gradients(samples)
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), MAX_GRADIENT_NORM)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.step += 1

        reward = statistics.mean(sample.reward for sample in samples)
        self.worker.report(step=self.step, reward=reward)
        seconds = time.monotonic() - started
        self.log(f"step {self.step}/{self.config.steps}: reward {reward:.2f}, {seconds:.1f} s")

    def sample_groups(self) -> list[Sample]:
        """Draw this step's problems, and return a group of samples for each, with advantages."""
        size = self.config.group_size
        rng = random.Random(f"{self.config.seed}/{self.step}")
        problems = rng.sample(self.problems, self.config.prompts_per_step)
        repeated = [problem for problem in problems for _ in range(size)]
        samples = self.generate(repeated, self.config.temperature, seed=rng.getrandbits(31))
        for start in range(0, len(samples), size):
            assign_advantages(samples[start : start + size])
        return samples

    def generate(self, problems: list[Problem], temperature: float, seed: int) -> list[Sample]:
        """Divide the problems among the generators, and return a scored sample for each."""
        chats = [problem["messages"] for problem in problems]
        prompts = self.tokenizer.apply_chat_template(
            chats, add_generation_prompt=True, return_dict=False
        )
        seeds = list(range(seed, seed + len(prompts)))
        completions = self.generators.call_batch(
            "generate", len(prompts), prompts, seeds, temperature
        )
        samples = []
        for problem, prompt, completion in zip(problems, prompts, completions, strict=True):
            if completion.version != self.step:
                raise RuntimeError(f"step {self.step} got a sample of version {completion.version}")
            text = self.tokenizer.decode(completion.tokens, skip_special_tokens=True)
            reward = compute_reward(problem, text, completion.finished)
            samples.append(Sample(prompt, completion.tokens, reward))
        return samples

    def accumulate_gradients(self, samples: list[Sample]) -> None:
        """Compute the gradient of the mean loss per token. All ranks pass the same samples."""
        world_size = dist.get_world_size()
        # FSDP2 averages the gradients of the ranks, where their sum is needed.
        scale = world_size / sum(len(sample.completion) for sample in samples)
        # A sample without an advantage adds nothing to the gradient.
        useful = [sample for sample in samples if sample.advantage != 0]
        batch_size = self.config.micro_batch_size * world_size
        for start in range(0, len(useful), batch_size):
            batch = useful[start : start + batch_size]
            own_samples = batch[self.rank :: world_size]
            if not own_samples:
                # Every rank must take part in every pass, since it holds a shard of the model.
                own_samples = [replace(batch[0], advantage=0.0)]
            loss = compute_loss(self.model, own_samples, self.config.temperature)
            (loss * scale).backward()

    def evaluate(self) -> None:
        """Print the mean reward of greedy answers to the held-out problems."""
        with self.worker.phase("evaluation"):
            if self.rank == 0:
                samples = self.generate(self.held_out_problems, temperature=0.0, seed=0)
                reward = statistics.mean(sample.reward for sample in samples)
                example = self.tokenizer.decode(samples[0].completion, skip_special_tokens=True)
                self.log(f"held-out reward at step {self.step}: {reward:.2f}, such as {example!r}")
            dist.barrier()

    def export(self) -> None:
        """Write the last checkpoint's model or adapter as a folder that `from_pretrained` loads."""
        if self.has_lora:
            folder = Path(self.config.out, "adapter")
            self.model.peft_config["default"].save_pretrained(folder)
            options = [folder / "adapter_model.safetensors", "--key", "adapter"]
        else:
            folder = Path(self.config.out, "model")
            # The config's dtype is the one that `from_pretrained` loads the weights in.
            config = AutoConfig.from_pretrained(self.config.model, dtype=torch.float32)
            config.save_pretrained(folder)
            self.model.generation_config.save_pretrained(folder)
            options = [f"{folder}/", "--key", "model"]
        self.tokenizer.save_pretrained(folder)

        command = [sys.executable, "-m", "runtime", "ckpt", "export", self.checkpoint_folder]
        options += ["--step", str(self.step)]
        with self.worker.phase("export"):
            subprocess.run([*command, *options], check=True, stdout=subprocess.DEVNULL)
        self.log(f"exported step {self.step} to {folder}")

    def is_due(self, interval: int) -> bool:
        """Return whether this step is the last, or a multiple of `interval`."""
        return self.step % interval == 0 or self.step == self.config.steps

    def log(self, text: str) -> None:
        """Print on rank 0 only."""
        if self.rank == 0:
            print(text, flush=True)


def load_sharded_model(name: str, lora_rank: int, device: torch.device, dtype: torch.dtype) -> Any:
    """Return the model sharded over all ranks. It has float32 weights and computes in `dtype`."""
    # The model stays in evaluation mode, since dropout would make it differ from the generators'.
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    if lora_rank > 0:
        from peft import LoraConfig, get_peft_model

        torch.manual_seed(0)  # All ranks must begin with the same adapter.
        lora = LoraConfig(r=lora_rank, lora_alpha=2 * lora_rank, target_modules="all-linear")
        model = get_peft_model(model, lora).eval()
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    precision = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    layers = [part for part in model.modules() if type(part).__name__ in model._no_split_modules]
    for part in (*layers, model):
        fully_shard(part, mesh=mesh, mp_policy=precision)
    return model
