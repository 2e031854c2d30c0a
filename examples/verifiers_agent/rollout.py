"""The rollout workers: each keeps one `vllm serve` up to date, and plays episodes against it."""

import asyncio
import os
from statistics import mean
from types import SimpleNamespace
from typing import Any

import numpy as np

import runtime
from environment import Environment
from runtime.integrations.vllm import VllmWeightReceiver


class Rollout:
    """A worker that plays many episodes at once. After any error, the trainers call it again."""

    async def setup(self) -> None:
        worker = runtime.current_worker()
        self.config = SimpleNamespace(**worker.job_info.user_config)
        server_count = len(runtime.RoleGroup("vllm"))
        if server_count != worker.actor_info.world_size:
            raise ValueError(f"each server needs a worker: set roles.rollout.total={server_count}")
        address = await runtime.server_url_async("vllm", worker.actor_info.rank)
        url = f"{address}/{os.environ['RUNTIME_SERVER_TOKEN']}"  # The server demands the token.
        self.policy = VllmWeightReceiver("policy", url, pause_mode="keep")
        self.environment = Environment(url, self.config)
        await self.environment.start()

    async def teardown(self) -> None:
        await self.environment.stop()

    @runtime.rpc
    async def play_group(self, task_index: int) -> dict[str, Any]:
        """Play the episodes of one task, which GRPO compares with each other."""
        # The episodes that are running on this server go on with the new weights.
        oldest_version = await self.policy.update_async()
        plays = [self.environment.play(task_index) for _ in range(self.config.group_size)]
        episodes = await asyncio.gather(*plays)

        reward = mean(episode["reward"] for episode in episodes)
        samples = list_samples(episodes, baseline=reward)
        # Every trainer gets the numbers. The samples stay here until one trainer fetches them.
        return {
            "version": oldest_version,
            "reward": reward,
            "sample_count": len(samples),
            "token_count": sum(int(sample["is_sampled"].sum()) for sample in samples),
            "samples": runtime.put(samples),
        }


def list_samples(episodes: list[dict[str, Any]], baseline: float) -> list[dict[str, Any]]:
    """Return all sequences as arrays, each with its episode's advantage over `baseline`."""
    samples = []
    for episode in episodes:
        for sequence in episode["sequences"]:
            sample = {
                "tokens": np.array(sequence["tokens"]),
                "is_sampled": np.array(sequence["is_sampled"], dtype=bool),
                "log_probs": np.array(sequence["log_probs"], dtype=np.float32),
                "advantage": episode["reward"] - baseline,
            }
            samples.append(sample)
    return samples
