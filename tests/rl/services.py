"""The example's agent and tool, which record their pids. Like them, this file imports no torch.

The agent fails for each of `BAD_PROMPTS` while the job's folder has a file of its name.
"""

import asyncio
import os
from dataclasses import dataclass

import runtime
from examples.grpo import agent, tool
from examples.grpo.boxes import Turn
from tests.held.job import record
from tests.rl.job import BAD_PROMPTS, name_bad_prompt_file


@dataclass
class AuditedTurn(Turn):
    """A turn that says which weights have chosen it."""

    version: int
    checksum: int


def is_bad(prompt):
    return os.path.exists(name_bad_prompt_file(prompt))


class Agent(agent.Agent):
    def __init__(self):
        super().__init__()
        record("start", pid=os.getpid())

    @runtime.rpc
    async def play_group(self, prompt):
        episodes = await super().play_group(prompt)
        if is_bad(prompt):
            record("bad prompt", prompt=prompt)
            if prompt == BAD_PROMPTS["hang"]:
                await asyncio.Event().wait()
            raise ValueError("this prompt is bad")
        return episodes


class Tool(tool.Tool):
    def __init__(self):
        super().__init__()
        record("start", pid=os.getpid())
