"""A tool keeps the state of the episodes that are under way, as a sandbox would."""

from __future__ import annotations

import time
from collections import deque

import runtime
from examples.grpo.boxes import Boxes


class Tool:
    """A worker that runs episodes. If it dies, their prompts are played again."""

    def __init__(self) -> None:
        self.lifetime = runtime.current_worker().job_info.user_config["prompt_timeout"]
        self.episodes: dict[str, Boxes] = {}
        self.deadlines = deque[tuple[float, str]]()

    @runtime.rpc
    def begin(self, key: str, prompt: int) -> int:
        """Begin an episode, and return its question."""
        self.forget_abandoned()
        self.episodes[key] = Boxes(prompt)
        self.deadlines.append((time.monotonic() + self.lifetime, key))
        return self.episodes[key].ask()

    # A real tool runs what the model has written, which may never return.
    @runtime.rpc(kill_after=10)
    def step(self, key: str, action: int) -> int | None:
        return self.episodes[key].step(action)

    @runtime.rpc
    def finish(self, key: str) -> float:
        """Forget an episode, and return its reward."""
        return self.episodes.pop(key).score()

    def forget_abandoned(self) -> None:
        """Free the episodes that a failure has cut short, and that nobody will finish."""
        while self.deadlines and self.deadlines[0][0] < time.monotonic():
            _, key = self.deadlines.popleft()
            self.episodes.pop(key, None)
