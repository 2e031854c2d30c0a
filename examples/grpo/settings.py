"""Define the settings of a run. `[config]` in job.toml and run.py's options use the same names."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """The settings of one GRPO run."""

    steps: int = 500
    seed: int = 0
    out: str = "out/grpo"
    """The folder for everything that the run writes."""
    resume: bool = False
    eval_every: int = 25
    checkpoint_every: int = 25
    print_every: int = 25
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
    sampled_groups: int = 16
    """The number of groups that a rollout samples at once."""
    staleness: int = 2
    """A group is dropped if the weights that sampled it are more than this many steps old."""
    clip: float = 0.2
    entropy: float = 0.02
    learning_rate: float = 2e-3


FAST = {"steps": 60, "eval_every": 20, "checkpoint_every": 10, "print_every": 10}
"""Settings for a run of less than a minute, which is enough to see the reward rise."""
