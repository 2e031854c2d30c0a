"""The trainers run data-parallel training that resumes bit for bit after a kill at any moment.

`main` runs in every trainer, after the runtime has selected its GPU and formed the process group.
The checkpoint holds everything that the weights depend on, including the position in the data.
The evaluator gets copies of the weights, and training waits for it only at the end.
"""

from __future__ import annotations

import math
from contextlib import suppress
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from examples.common.devices import choose_own_device, copy_weights, print_device
from examples.common.report import Curve, Progress
from examples.sft.data import make_loader
from examples.sft.evaluate import Evaluation
from examples.sft.model import GPT, compute_loss, hash_weights
from examples.sft.settings import Settings
from runtime import CheckpointManager, Future, RandomState, RoleGroup, current_worker


def main(config: dict[str, Any]) -> None:
    """Train from the start or from the newest checkpoint. `config` is job.toml's `[config]`."""
    settings = Settings(**config)
    torch.set_num_threads(1)
    torch.use_deterministic_algorithms(True)
    torch.manual_seed(settings.seed)
    device = choose_own_device()
    model = GPT(settings).to(device)
    print_device(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=settings.learning_rate, betas=(0.9, 0.95))
    loader = make_loader(settings)

    state: dict[str, Any] = {
        "model": model,
        "optimizer": optimizer,
        "data": loader,
        "random": RandomState(),
        "seed": settings.seed,
        "step": 0,
    }
    checkpoints = CheckpointManager(Path(settings.out, "checkpoints"), keep_last_n=3)
    resume = settings.resume or current_worker().actor_info.restart_count > 0
    if not resume:
        delete_earlier_run(checkpoints)
    else:
        with suppress(FileNotFoundError):  # Nothing has been saved yet.
            checkpoints.restore(state)

    first_step = state["step"]
    if state["seed"] != settings.seed or first_step > settings.steps:
        raise ValueError(
            f"the checkpoint has seed {state['seed']} and step {first_step}, so it cannot be "
            f"resumed with seed {settings.seed} up to step {settings.steps}"
        )

    epochs = chain.from_iterable(repeat(loader))
    ddp_model = DistributedDataParallel(model)
    reporter = None
    if dist.get_rank() == 0:
        reporter = Reporter(settings, first_step, resume, model)

    for step in range(first_step, settings.steps):
        loss = train_step(ddp_model, optimizer, next(epochs).to(device), settings, step)
        state["step"] = step + 1
        current_worker().report(step=state["step"], loss=loss)
        if reporter:
            reporter.after_step(state["step"], loss, model)
        if state["step"] % settings.checkpoint_every == 0 or state["step"] == settings.steps:
            checkpoints.save(state, state["step"])

    if reporter:
        reporter.finish(model)
    checkpoints.wait_sync()


def delete_earlier_run(checkpoints: CheckpointManager) -> None:
    """Delete the checkpoints of an earlier run, from which a restart would otherwise resume."""
    if dist.get_rank() == 0:
        while steps := checkpoints.list_checkpoints_sync():
            checkpoints.delete_sync(steps[-1])


def train_step(
    model: DistributedDataParallel,
    optimizer: torch.optim.Optimizer,
    rows: torch.Tensor,
    settings: Settings,
    step: int,
) -> float:
    """Take one optimizer step on `rows`, and return the loss."""
    data = rows[:, :-1]
    targets = rows[:, 1:]
    for group in optimizer.param_groups:
        group["lr"] = settings.learning_rate * compute_rate_factor(step, settings)
    loss = compute_loss(model(data), targets)
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    return loss.item()


def compute_rate_factor(step: int, settings: Settings) -> float:
    """Return the learning rate's factor at `step`: a linear warm-up, then cosine decay to 0.1."""
    warmup = min(1.0, (step + 1) / settings.warmup)
    decay = 0.55 + 0.45 * math.cos(math.pi * step / settings.steps)
    return warmup * decay


class Reporter:
    """The extra work of rank 0: it prints progress and has weights evaluated in the background."""

    def __init__(self, settings: Settings, first_step: int, resume: bool, model: GPT) -> None:
        self.settings = settings
        self.out = Path(settings.out)
        self.out.mkdir(parents=True, exist_ok=True)
        keep_until = first_step if resume else -1
        self.curve = Curve(self.out / "curve.csv", "nats_per_byte", until_step=keep_until)
        tokens_per_step = settings.batch * settings.context * dist.get_world_size()
        self.progress = Progress(first_step, settings.steps, tokens_per_step, "tokens")
        count = sum(parameter.numel() for parameter in model.parameters())
        print(f"{count:,} parameters, steps {first_step} to {settings.steps}", flush=True)

        # If the evaluator dies during a call, its replacement gets the call again.
        self.evaluator = RoleGroup("evaluator")[0].options(retry=2, idempotent=True)
        self.pending: Future[Evaluation] | None = None
        self.sample = ""
        if first_step not in self.curve.values:
            self.request_evaluation(first_step, model)

    def after_step(self, step: int, loss: float, model: GPT) -> None:
        """Print progress, record an evaluation that has finished, and request one that is due."""
        if step % self.settings.print_every == 0 or step == self.settings.steps:
            self.progress.show(step, f"loss {loss:.3f}")
        if self.pending is not None and self.pending.done():
            self.collect_evaluation()
        due = step % self.settings.eval_every == 0 and step < self.settings.steps
        if due and self.pending is None:
            self.request_evaluation(step, model)

    def request_evaluation(self, step: int, model: GPT) -> None:
        """Send the weights to the evaluator, without waiting for its answer."""
        self.pending = self.evaluator.call("evaluate", step, copy_weights(model))

    def collect_evaluation(self) -> None:
        """Wait for the evaluation that is under way, if any, and record it."""
        if self.pending is None:
            return
        evaluation = self.pending.result()
        self.pending = None
        self.sample = evaluation.sample
        self.curve.add(evaluation.step, evaluation.loss)
        print(
            f"step {evaluation.step}: held-out loss {evaluation.loss:.3f} nats per byte", flush=True
        )

    def finish(self, model: GPT) -> None:
        """Evaluate the final weights, then save and print the results."""
        self.collect_evaluation()
        self.request_evaluation(self.settings.steps, model)
        self.collect_evaluation()

        self.curve.draw(self.out / "curve.png", "held-out loss, nats per byte")
        torch.save(copy_weights(model), self.out / "model.pt")
        digest = hash_weights(model)
        (self.out / "weights.sha256").write_text(digest + "\n")
        losses = self.curve.values
        print(f"what it writes now:\n{self.sample}\n")
        print(f"held-out loss {losses[min(losses)]:.2f} -> {losses[max(losses)]:.2f} nats per byte")
        print(f"weights {digest}")
        print(f"in {self.out}: curve.png, curve.csv, model.pt, checkpoints/", flush=True)
