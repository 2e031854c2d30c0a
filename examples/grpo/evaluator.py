"""The evaluator plays held-out prompts beside the training, so that no trainer waits for them."""

from __future__ import annotations

from statistics import mean

import runtime


class Evaluator:
    """A worker without a GPU. It shares the agents, the engines and the tools with the trainers."""

    def __init__(self) -> None:
        config = runtime.current_worker().job_info.user_config
        self.held_out = range(config["prompts"], config["prompts"] + config["held_out_prompts"])
        self.agents = runtime.RoleGroup("agent").options(timeout=config["prompt_timeout"])

    @runtime.rpc
    def evaluate(self, step: int) -> None:
        """Print the mean reward of the weights of `step`, and of those that follow meanwhile."""
        count = len(self.held_out)
        loop = runtime.data.rollouts(self.held_out, self.agents, "play", global_batch_size=count)
        [episodes] = loop
        reward = mean(episode.reward for episode in episodes)
        print(f"step {step}: held-out reward {reward:.2f}", flush=True)
