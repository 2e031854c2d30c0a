"""An agent plays episodes, by calling an engine and a tool in turns. It keeps nothing."""

from __future__ import annotations

import asyncio
import uuid

import runtime
from examples.grpo.boxes import MAX_TURNS, Episode


class Agent:
    """A worker that plays many episodes at once. After any error, the trainers call it again."""

    def __init__(self) -> None:
        config = runtime.current_worker().job_info.user_config
        self.group_size = config["group_size"]
        # A worker whose calls time out, as when it is frozen, is avoided.
        self.engines = runtime.RoleGroup("engine").options(timeout=config["call_timeout"])
        self.tools = runtime.RoleGroup("tool").options(timeout=config["call_timeout"])

    @runtime.rpc
    async def play_group(self, prompt: int) -> list[Episode]:
        """Play the episodes of one prompt, which GRPO compares with each other."""
        plays = [self.play(prompt, member) for member in range(self.group_size)]
        return await asyncio.gather(*plays)

    @runtime.rpc
    async def play(self, prompt: int, member: int = 0) -> Episode:
        # An episode stays with the tool that has its state, and with one engine's prefix cache.
        key = uuid.uuid4().hex
        tool = self.tools.options(affinity=key)
        engine = self.engines.options(affinity=key)

        tokens = [await tool.call_any("begin", key, prompt)]
        turns = []
        for _ in range(MAX_TURNS):
            turn = await engine.call_any("generate", tokens, seed=f"{prompt} {member}")
            turns.append(turn)
            observation = await tool.call_any("step", key, turn.action)
            if observation is None:
                break
            tokens += [turn.action, observation]
        reward = await tool.call_any("finish", key)
        return Episode(prompt, tokens, turns, reward)
