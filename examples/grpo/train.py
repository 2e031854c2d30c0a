"""The trainers run a supervised warm-up, then GRPO on the samples of the rollouts.

All trainers publish the weights, take whole groups from the queue and step together (DDP). Rank 0
also evaluates and reports. The gang can be killed at any moment, and then resumes from the last
checkpoint.
"""

from __future__ import annotations

import random
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from examples.common.devices import choose_own_device, copy_weights, print_device
from examples.common.report import Curve, Progress
from examples.common.saving import Checkpoints
from examples.grpo.learning import Sample, compute_policy_loss, compute_supervised_loss
from examples.grpo.model import Adder, sample
from examples.grpo.problems import QUESTION, decode, encode, list_questions, solve
from examples.grpo.reward import QUEUE
from examples.grpo.rollout import WEIGHTS
from examples.grpo.settings import Settings
from runtime import DataQueue, RoleGroup, WeightSender, current_worker

MAX_WARM_UP_STEPS = 2000  # steps
EVAL_QUESTIONS = 810  # questions in one evaluation


class Trainer:
    """A worker that trains the model. The runtime calls `run` once the process group is formed."""

    def __init__(self) -> None:
        torch.set_num_threads(1)
        worker = current_worker()
        self.settings = Settings(**worker.job_info.user_config)
        self.restarts = worker.actor_info.restart_count

    def run(self) -> None:
        """Warm up or resume, then train until the last step."""
        settings = self.settings
        torch.manual_seed(settings.seed)
        self.device = choose_own_device()
        self.model = Adder(settings).to(self.device)
        print_device(self.model)
        self.ddp_model = DistributedDataParallel(self.model)
        self.reward = RoleGroup("reward")[0].options(idempotent=True, retry=3)
        self.queue = DataQueue[Sample](QUEUE)
        optimizer = torch.optim.AdamW(self.model.parameters(), betas=(0.9, 0.99), weight_decay=0.0)
        checkpoints = Checkpoints(settings.out, self.model, optimizer, settings.seed)

        first_step = None
        if settings.resume or self.restarts:
            first_step = checkpoints.restore(settings.steps)
        elif dist.get_rank() == 0:
            checkpoints.start_anew()
        if first_step is None:
            self.warm_up()
        reporter = None
        if dist.get_rank() == 0:
            reporter = Reporter(self, first_step or 0)
        if first_step is None:
            checkpoints.save(0)

        weights = WeightSender(WEIGHTS, self.model)
        for step in range(first_step or 0, settings.steps):
            # This makes a copy, which the rollouts fetch while the training goes on.
            weights.publish(self.compute_version(step))
            mean = self.train_step(optimizer, step)
            current_worker().report(step=step + 1, reward=mean)
            if reporter:
                reporter.after_step(step + 1, mean)
            if (step + 1) % settings.checkpoint_every == 0 or step + 1 == settings.steps:
                checkpoints.save(step + 1)
        if reporter:
            reporter.finish()

    def compute_version(self, step: int) -> int:
        """Return the version of the weights at `step`.

        A restarted gang starts far above every version of the gang that died, so that the old
        gang's samples count as stale.
        """
        versions_per_attempt = self.settings.steps + self.settings.staleness + 1
        return self.restarts * versions_per_attempt + step

    # -- learning -----------------------------------------------------------------------------

    def warm_up(self) -> None:
        """Train on correct answers until the mean reward reaches `warm_reward`."""
        settings = self.settings
        problems = list_questions(held_out=False)
        rng = random.Random(settings.seed * dist.get_world_size() + dist.get_rank())
        optimizer = torch.optim.AdamW(self.model.parameters(), betas=(0.9, 0.99), weight_decay=0.0)
        for step in range(MAX_WARM_UP_STEPS):
            if step % 10 == 0 and self.measure_shared_reward() >= settings.warm_reward:
                return
            texts = [solve(question) for question in rng.sample(problems, settings.warm_batch)]
            rate = settings.warm_rate * min(1.0, (step + 1) / 20)
            step_optimizer(
                self.ddp_model, optimizer, compute_supervised_loss(self.ddp_model, texts), rate
            )
        raise RuntimeError(f"no mean reward of {settings.warm_reward} in {MAX_WARM_UP_STEPS} steps")

    def train_step(self, optimizer: torch.optim.Optimizer, step: int) -> float:
        """Take one GRPO step on the next samples in the queue, and return their mean reward."""
        settings = self.settings
        count = settings.groups * settings.group
        oldest = max(0, self.compute_version(step) - settings.staleness)
        samples = self.queue.get(count, min_size=count, min_version=oldest)
        loss = compute_policy_loss(self.ddp_model, samples, settings)
        warmup = min(1.0, (step + 1) / 20)
        decay = 1 - 0.9 * step / settings.steps
        rate = settings.learning_rate * warmup * decay
        step_optimizer(self.ddp_model, optimizer, loss, rate)
        return sum(sample.reward for sample in samples) / len(samples)

    # -- measuring ----------------------------------------------------------------------------

    def measure_reward(self, held_out: bool = False) -> float:
        """Return the mean reward of one fresh answer to each question of a fixed set.

        The questions are training questions, or with `held_out` those never trained on.
        """
        generator = torch.Generator(self.device).manual_seed(self.settings.seed)
        problems = list_questions(held_out)[:EVAL_QUESTIONS]
        tokens, _ = sample(self.model, encode(problems, QUESTION), 1, generator)
        rewards = self.reward.call("score", decode(tokens)).result(timeout=60)
        return float(sum(rewards) / len(rewards))

    def measure_shared_reward(self) -> float:
        """Measure the mean reward on rank 0, and return it on every trainer."""
        mean = torch.tensor(0.0)
        if dist.get_rank() == 0:
            mean = torch.tensor(self.measure_reward())
        dist.broadcast(mean, src=0)
        return mean.item()


def step_optimizer(
    model: DistributedDataParallel, optimizer: torch.optim.Optimizer, loss: Tensor, rate: float
) -> None:
    """Take one optimizer step at the learning rate `rate`. DDP averages the ranks' gradients."""
    for group in optimizer.param_groups:
        group["lr"] = rate
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


class Reporter:
    """The extra work of rank 0: it prints progress, records the curve and reports the results."""

    def __init__(self, trainer: Trainer, first_step: int) -> None:
        settings = trainer.settings
        self.trainer = trainer
        self.settings = settings
        self.out = Path(settings.out)
        self.out.mkdir(parents=True, exist_ok=True)
        self.curve = Curve(self.out / "curve.csv", "mean_reward", until_step=first_step or -1)
        samples = settings.group * settings.groups * dist.get_world_size()
        self.progress = Progress(first_step, settings.steps, samples, "samples")
        if first_step not in self.curve.values:
            self.measure(first_step)
        first_reward = self.curve.values[first_step]
        print(f"steps {first_step} to {settings.steps}, mean reward {first_reward:.3f}", flush=True)

    def measure(self, step: int) -> None:
        self.curve.add(step, self.trainer.measure_reward())

    def after_step(self, step: int, mean: float) -> None:
        """Evaluate and print progress when due. `mean` is the mean reward of the step's samples."""
        metrics = f"samples {mean:.3f}"
        if step % self.settings.eval_every == 0 or step == self.settings.steps:
            self.measure(step)
            metrics += f"  mean reward {self.curve.values[step]:.3f}"
        if step % self.settings.print_every == 0 or step == self.settings.steps:
            self.progress.show(step, metrics)

    def finish(self) -> None:
        """Close the queue, which ends the rollouts, then save and print the results."""
        queue = self.trainer.queue
        queue.close()
        held_out_reward = self.trainer.measure_reward(held_out=True)
        statistics = queue.statistics()
        values = self.curve.values
        self.curve.draw(self.out / "curve.png", "mean reward", top=1.05)
        torch.save(copy_weights(self.trainer.model), self.out / "model.pt")
        print(f"{statistics.got_total:,} samples used, {statistics.dropped:,} dropped as too old")
        print(f"mean reward {held_out_reward:.2f} on the problems that were never trained on")
        print(f"mean reward {values[min(values)]:.2f} -> {values[max(values)]:.2f}")
        print(f"in {self.out}: curve.png, curve.csv, model.pt, checkpoints/", flush=True)
