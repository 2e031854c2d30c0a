"""A subject after two steps of training, with the files that several checks share."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import nn

import runtime
from tests.sweep.subjects.subject import State, Subject
from tests.sweep.verdicts import ask_oracle

SAVED_STEP = 2
TRAINED_SEED = 1
OTHER_SEED = 2
"""Builds a model with other weights, for the trained ones to replace."""


@dataclass
class Trained:
    subject: Subject
    state: State
    folder: Path
    pretrained_loads: dict[torch.dtype | None, Any] = field(default_factory=dict)
    """What `from_pretrained` has read from `pretrained_folder`, for each dtype."""

    @property
    def model(self) -> nn.Module:
        return self.state["model"]

    @cached_property
    def checkpoints(self) -> runtime.CheckpointManager:
        """Save the state, and return its manager."""
        checkpoints = runtime.CheckpointManager(self.folder / "steps")
        checkpoints.save(self.state, SAVED_STEP)
        checkpoints.wait_sync()
        return checkpoints

    @cached_property
    def pretrained_folder(self) -> Path:
        """Have the model's own library save it, and return the folder."""
        folder = self.folder / "save_pretrained"
        with ask_oracle():
            self.model.save_pretrained(folder)
        return folder


def train_subject(subject: Subject, folder: Path) -> Trained:
    state = subject.build_state(TRAINED_SEED)
    subject.train(state, range(SAVED_STEP))
    return Trained(subject, state, folder)
