"""The example's agent and tool, which record their pids. Like them, this file imports no torch."""

import os
from dataclasses import dataclass

from examples.grpo import agent, tool
from examples.grpo.boxes import Turn
from tests.held.job import record


@dataclass
class AuditedTurn(Turn):
    """A turn that says which weights have chosen it."""

    version: int
    checksum: int


class Agent(agent.Agent):
    def __init__(self):
        super().__init__()
        record("start", pid=os.getpid())


class Tool(tool.Tool):
    def __init__(self):
        super().__init__()
        record("start", pid=os.getpid())
