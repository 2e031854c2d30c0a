"""The rollouts answer questions with the newest weights and put groups of samples in the queue."""

from __future__ import annotations

import random
import threading

import torch
from torch import Tensor

from examples.common.devices import choose_helper_device, print_device
from examples.grpo.learning import Sample
from examples.grpo.model import Adder, sample
from examples.grpo.problems import QUESTION, decode, encode, list_questions
from examples.grpo.reward import QUEUE
from examples.grpo.settings import Settings
from runtime import Closed, DataQueue, RoleGroup, current_worker, rpc

Weights = dict[str, Tensor]


class Rollout:
    """A worker that samples in its main thread. Weights that arrive apply from the next batch."""

    def __init__(self) -> None:
        torch.set_num_threads(1)
        worker = current_worker()
        self.settings = Settings(**worker.job_info.user_config)
        self.actor_info = worker.actor_info
        self.newest: tuple[int, Weights] | None = None
        self.has_weights = threading.Event()
        self.device = choose_helper_device()
        self.model = Adder(self.settings).to(self.device).eval()
        print_device(self.model)

    @rpc
    def load_weights(self, weights: Weights, version: int) -> None:
        """Keep the weights for the next batch. The trainers' broadcast calls this."""
        self.newest = (version, weights)
        self.has_weights.set()

    def run(self) -> None:
        """Wait for the first weights, then sample until the trainers close the queue."""
        trainers = RoleGroup("trainer").options(idempotent=True, retry=3)
        self.reward = RoleGroup("reward")[0].options(idempotent=True, retry=3)
        self.queue = DataQueue[Sample](QUEUE)
        # A restarted rollout fetches the current weights. At the job's start there are none yet.
        published = trainers.call_rank0("published_weights").result()
        if published and not self.newest:
            version, weights = published
            self.load_weights(weights, version)
        self.has_weights.wait()

        seed = (
            self.settings.seed * 100 + self.actor_info.rank
        ) * 100 + self.actor_info.restart_count
        self.rng = random.Random(seed)
        self.generator = torch.Generator(self.device).manual_seed(seed)
        problems = list_questions(held_out=False)
        try:
            while not current_worker().should_stop:
                self.sample_groups(self.rng.sample(problems, self.settings.sampled_groups))
        except Closed:
            return  # the trainers have learnt enough

    def sample_groups(self, problems: list[str]) -> None:
        """Sample a group of answers to each problem, have them scored, and queue the groups."""
        assert self.newest is not None
        size = self.settings.group
        version, weights = self.newest
        self.model.load_state_dict(weights)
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
