"""Run GRPO as one program that drives two worker groups.

Start it with `python -m examples.grpo.one_program [STEPS]`.
"""

import itertools
import random
import sys

import torch

from examples.common.devices import choose_own_device, print_device
from examples.grpo.learning import (
    Sample,
    compute_policy_loss,
    compute_supervised_loss,
    step_optimizer,
)
from examples.grpo.model import Adder, sample
from examples.grpo.problems import QUESTION, decode, encode, list_questions, score_answer, solve
from examples.grpo.settings import Settings
from runtime import (
    BatchedDataDict,
    VirtualCluster,
    WeightReceiver,
    WeightSender,
    WorkerGroup,
    current_worker,
)
from runtime.cluster import ddp

SETTINGS = Settings()


class Generator:
    """A worker that samples answers with the weights that the policy has published."""

    def __init__(self) -> None:
        device = choose_own_device()
        self.model = Adder(SETTINGS).to(device)
        print_device(self.model)
        self.generator = torch.Generator(device).manual_seed(current_worker().actor_info.rank)
        self.weights = WeightReceiver("policy", self.model)

    def generate(self, batch: BatchedDataDict, version: int) -> BatchedDataDict:
        """Fetch the weights of `version`, and sample a group of answers for each question."""
        self.weights.update(min_version=version)
        prompts = encode(batch["question"], QUESTION)
        tokens, log_probs = sample(self.model, prompts, SETTINGS.group, self.generator)
        return BatchedDataDict(text=decode(tokens), log_probs=log_probs)


class Policy:
    """A worker that trains the model, data-parallel with the other workers of its group."""

    def __init__(self) -> None:
        torch.manual_seed(SETTINGS.seed)
        self.model = ddp(Adder(SETTINGS).to(choose_own_device()))
        print_device(self.model)
        self.weights = WeightSender("policy", self.model.module)
        self.reset_optimizer()

    def reset_optimizer(self) -> None:
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), betas=(0.9, 0.99), weight_decay=0
        )

    def imitate(self, batch: BatchedDataDict, rate: float) -> None:
        """Take one supervised step on the correct answers to the questions in `batch`."""
        texts = [solve(question) for question in batch["question"]]
        loss = compute_supervised_loss(self.model, texts)
        step_optimizer(self.model, self.optimizer, loss, rate)

    def train(self, batch: BatchedDataDict, rate: float) -> None:
        """Take one GRPO step on the scored samples in `batch`."""
        rows = zip(
            batch["text"], batch["log_probs"].tolist(), batch["reward"].tolist(), strict=True
        )
        samples = [Sample(*row) for row in rows]
        loss = compute_policy_loss(self.model, samples, SETTINGS)
        step_optimizer(self.model, self.optimizer, loss, rate)

    def publish(self, version: int) -> None:
        """Offer the weights to the generators, which fetch them without the driver's help."""
        self.weights.publish(version)


def main(steps: int) -> None:
    """Warm the model up with correct answers, then train it by GRPO for `steps` steps."""
    problems = list_questions(held_out=False)
    rng = random.Random(SETTINGS.seed)
    versions = itertools.count()
    # Each policy worker shares a GPU with a generator. NCCL allows no two policy workers on one.
    workers = 1 if torch.cuda.device_count() == 1 else 2

    def draw_prompts(per_worker: int) -> list[BatchedDataDict]:
        """Draw questions for two workers, and divide them among the workers that exist."""
        batch = BatchedDataDict(question=rng.sample(problems, 2 * per_worker))
        return batch.shard_by_batch_size(workers)

    def roll_out() -> BatchedDataDict:
        """Sample answers with the newest weights, and score them."""
        version = next(versions)
        policy.run_all_workers_single_data("publish", version)
        prompts = draw_prompts(SETTINGS.groups)
        answers = generators.run_all_workers_multiple_data("generate", prompts, version=version)
        batch = BatchedDataDict.from_batches(answers)
        batch["reward"] = torch.tensor([score_answer(text) for text in batch["text"]])
        return batch

    with VirtualCluster([workers], enable_colocation=True) as cluster:
        policy = WorkerGroup(cluster, Policy)
        generators = WorkerGroup(cluster, Generator)
        for step in range(2000):  # supervised, until some answers are right
            if step % 10 == 0 and roll_out()["reward"].mean() >= SETTINGS.warm_reward:
                break
            rate = SETTINGS.warm_rate * min(1, (step + 1) / 20)
            prompts = draw_prompts(SETTINGS.warm_batch)
            policy.run_all_workers_multiple_data("imitate", prompts, rate=rate)
        policy.run_all_workers_single_data("reset_optimizer")

        for step in range(steps + 1):
            batch = roll_out()
            if step % 10 == 0:
                print(f"step {step}: mean reward {batch['reward'].mean():.2f}", flush=True)
            warmup = min(1, (step + 1) / 20)
            decay = 1 - 0.9 * step / steps
            rate = SETTINGS.learning_rate * warmup * decay
            shards = batch.shard_by_batch_size(workers)
            policy.run_all_workers_multiple_data("train", shards, rate=rate)


if __name__ == "__main__":
    steps = int(sys.argv[1]) if sys.argv[1:] else 300
    main(steps)
