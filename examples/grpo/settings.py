"""Define the settings of `one_program.py`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """The settings of one GRPO run."""

    seed: int = 0
    layers: int = 2
    heads: int = 4
    width: int = 64
    warm_reward: float = 0.3
    """The supervised warm-up ends when the mean reward reaches this value."""
    warm_batch: int = 128
    warm_rate: float = 5e-3
    group: int = 8
    """The number of answers that are sampled for one question."""
    groups: int = 64
    """The number of groups that one trainer takes in one step."""
    clip: float = 0.2
    entropy: float = 0.02
    learning_rate: float = 2e-3
