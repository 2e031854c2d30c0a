"""Define the settings of a run. `[config]` in job.toml and run.py's options use the same names."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """The settings of one SFT run."""

    steps: int = 300
    seed: int = 0
    out: str = "out/sft"
    """The folder for everything that the run writes."""
    resume: bool = False
    eval_every: int = 25
    checkpoint_every: int = 25
    print_every: int = 10
    layers: int = 3
    heads: int = 4
    width: int = 192
    context: int = 128
    batch: int = 8
    """The number of rows that one trainer takes in one step."""
    learning_rate: float = 3e-3
    warmup: int = 20
    held_out_rows: int = 64
    sample_bytes: int = 160


FAST = {
    "steps": 40,
    "eval_every": 20,
    "checkpoint_every": 5,
    "layers": 1,
    "heads": 2,
    "width": 32,
    "context": 32,
    "batch": 4,
    "held_out_rows": 16,
    "sample_bytes": 40,
}
"""Settings for a run of a few seconds, which only shows that everything is in place."""
