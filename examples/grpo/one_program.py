"""GRPO as one program that drives two worker groups: `python -m examples.grpo.one_program [STEPS]`."""

import random
import sys

import torch

from examples.common.devices import choose_own_device, print_device
from examples.grpo.learning import Sample, policy_loss, supervised_loss
from examples.grpo.model import Adder, sample
from examples.grpo.problems import QUESTION, decode, encode, questions, reward, solved
from examples.grpo.settings import Settings
from examples.grpo.train import descend
from runtime import BatchedDataDict, VirtualCluster, WorkerGroup, current_worker
from runtime.cluster import ddp

SETTINGS = Settings()


class Generator:
    def __init__(self) -> None:
        device = choose_own_device()
        self.model = Adder(SETTINGS).to(device)
        print_device(self.model)
        self.chance = torch.Generator(device).manual_seed(current_worker().actor_info.rank)

    def load_weights(self, weights: dict[str, torch.Tensor]) -> None:
        self.model.load_state_dict(weights)

    def generate(self, batch: BatchedDataDict) -> BatchedDataDict:
        tokens, logs = sample(
            self.model, encode(batch["question"], QUESTION), SETTINGS.group, self.chance
        )
        return BatchedDataDict(text=decode(tokens), logs=logs)


class Policy:
    def __init__(self) -> None:
        torch.manual_seed(SETTINGS.seed)
        self.model = ddp(Adder(SETTINGS).to(choose_own_device()))
        print_device(self.model)
        self.new_optimizer()

    def new_optimizer(self) -> None:
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), betas=(0.9, 0.99), weight_decay=0
        )

    def imitate(self, batch: BatchedDataDict, rate: float) -> None:
        loss = supervised_loss(self.model, list(map(solved, batch["question"])))
        descend(self.model, self.optimizer, loss, rate)

    def train(self, batch: BatchedDataDict, rate: float) -> None:
        samples = list(map(Sample, batch["text"], batch["logs"].tolist(), batch["reward"].tolist()))
        descend(self.model, self.optimizer, policy_loss(self.model, samples, SETTINGS), rate)

    def publish(self, generators) -> None:
        """The weights go straight to the other group, not through the program."""
        generators.broadcast(self.model.module.state_dict()).result()


def main(steps: int) -> None:
    problems = questions(held_out=False)
    draw = random.Random(SETTINGS.seed)
    # Each policy worker shares a GPU with a generator. NCCL allows no two policy workers on one.
    workers = 1 if torch.cuda.device_count() == 1 else 2

    def prompts(each: int) -> list[BatchedDataDict]:
        """Draw what two workers take, and divide it among those that there are."""
        batch = BatchedDataDict(question=draw.sample(problems, 2 * each))
        return batch.shard_by_batch_size(workers)

    def roll_out() -> BatchedDataDict:
        policy.run_rank_0("publish", generators)
        answers = generators.run_all_workers_multiple_data("generate", prompts(SETTINGS.groups))
        batch = BatchedDataDict.from_batches(answers)
        batch["reward"] = torch.tensor(list(map(reward, batch["text"])))
        return batch

    with VirtualCluster([workers], enable_colocation=True) as cluster:
        policy = WorkerGroup(cluster, Policy)
        generators = WorkerGroup(cluster, Generator)
        for step in range(2000):  # supervised, until some answers are right
            if step % 10 == 0 and roll_out()["reward"].mean() >= SETTINGS.warm_reward:
                break
            rate = SETTINGS.warm_rate * min(1, (step + 1) / 20)
            policy.run_all_workers_multiple_data("imitate", prompts(SETTINGS.warm_batch), rate=rate)
        policy.run_all_workers_single_data("new_optimizer")

        for step in range(steps + 1):
            batch = roll_out()
            if step % 10 == 0:
                print(f"step {step}: mean reward {batch['reward'].mean():.2f}", flush=True)
            rate = SETTINGS.learning_rate * min(1, (step + 1) / 20) * (1 - 0.9 * step / steps)
            shards = batch.shard_by_batch_size(workers)
            policy.run_all_workers_multiple_data("train", shards, rate=rate)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 300)
