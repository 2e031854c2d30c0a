"""The rollouts answer questions with the newest weights and put groups of samples in the queue."""

from __future__ import annotations

import random

import torch

from examples.common.devices import choose_helper_device, print_device
from examples.grpo.learning import Sample
from examples.grpo.model import Adder, sample
from examples.grpo.problems import QUESTION, decode, encode, list_questions
from examples.grpo.reward import QUEUE
from examples.grpo.settings import Settings
from runtime import Closed, DataQueue, RoleGroup, WeightReceiver, current_worker

WEIGHTS = "policy"


class Rollout:
    """A worker that fetches the newest weights before each batch, and samples with them."""

    def __init__(self) -> None:
        torch.set_num_threads(1)
        worker = current_worker()
        self.settings = Settings(**worker.job_info.user_config)
        self.actor_info = worker.actor_info
        self.device = choose_helper_device()
        self.model = Adder(self.settings).to(self.device).eval()
        print_device(self.model)

    def run(self) -> None:
        """Sample until the trainers close the queue."""
        self.reward = RoleGroup("reward")[0].options(idempotent=True, retry=3)
        self.queue = DataQueue[Sample](QUEUE)
        weights = WeightReceiver(WEIGHTS, self.model)

        seed = (
            self.settings.seed * 100 + self.actor_info.rank
        ) * 100 + self.actor_info.restart_count
        self.rng = random.Random(seed)
        self.generator = torch.Generator(self.device).manual_seed(seed)
        problems = list_questions(held_out=False)
        try:
            while not current_worker().should_stop:
                # The first update waits for weights, also after a restart. Later ones return at
                # once if nothing is new.
                version = weights.update()
                self.sample_groups(self.rng.sample(problems, self.settings.sampled_groups), version)
        except Closed:
            return  # the trainers have learnt enough

    def sample_groups(self, problems: list[str], version: int) -> None:
        """Sample a group of answers to each problem, have them scored, and queue the groups."""
        size = self.settings.group
        tokens, log_probs = sample(self.model, encode(problems, QUESTION), size, self.generator)
        texts = decode(tokens)
        rewards = self.reward.call("score", texts).result()
        samples = [Sample(*parts) for parts in zip(texts, log_probs.tolist(), rewards, strict=True)]
        puts = []
        for index, problem in enumerate(problems):
            group = samples[index * size : (index + 1) * size]
            puts.append(self.queue.put_async(*group, group=problem, version=version))
        for put in puts:
            put.result()
