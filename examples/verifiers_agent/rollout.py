"""The rollout workers: each keeps one `vllm serve` up to date, and plays episodes against it."""

import asyncio
from types import SimpleNamespace
from typing import Any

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
        url = await runtime.server_url_async("vllm", worker.actor_info.rank)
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
        return {"version": oldest_version, "episodes": await asyncio.gather(*plays)}
