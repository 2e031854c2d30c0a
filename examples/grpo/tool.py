"""A tool keeps the state of the episodes that are under way, as a sandbox would."""

from __future__ import annotations

import runtime
from examples.grpo.boxes import Boxes


class Tool:
    """A worker that runs episodes. If it dies, their prompts are played again."""

    def __init__(self) -> None:
        self.episodes: dict[str, Boxes] = {}

    @runtime.rpc
    def begin(self, key: str, prompt: int) -> int:
        """Begin an episode, and return its question."""
        self.episodes[key] = Boxes(prompt)
        return self.episodes[key].ask()

    # A real tool runs what the model has written, which may never return.
    @runtime.rpc(kill_after=10)
    def step(self, key: str, action: int) -> int | None:
        return self.episodes[key].step(action)

    @runtime.rpc
    def finish(self, key: str) -> float:
        """Forget an episode, and return its reward."""
        return self.episodes.pop(key).score()
