"""Have a resumed `Trainer` read the samples in the order of an uninterrupted one.

Trainer begins the resumed epoch anew and skips its first batches. So the sampler must shuffle as it
did before. It may do that by the epoch's number, with a generator of its own, or with a global one.
"""

from __future__ import annotations

import zipfile
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader
from transformers import TrainerState, TrainingArguments
from transformers.trainer_utils import has_length

from runtime.checkpoint.random_state import read_generators, restore_generators
from runtime.datasets.progress import find_progress


def replay_finished_epochs(trainer: Any) -> None:
    """Take the sampler through the finished epochs, without loading a sample.

    That advances a generator of its own, as TRL's `RepeatSampler` has.
    """
    loader = trainer.callback_handler.train_dataloader
    if find_progress(loader) is not None:
        return  # A loader of ours finds its place by itself.
    finished_epochs = int(trainer.state.epoch or 0)
    if isinstance(loader, DataLoader) and has_length(loader):
        sampler = loader.batch_sampler or loader.sampler
        generators = read_generators([])
        for _ in range(finished_epochs):
            # Ask for one batch more than the loader has. A finite sampler then runs to its end, and
            # an infinite one is cut off.
            deque(islice(sampler, len(loader) + 1), maxlen=0)
        restore_generators(generators, [])
    # Set the epoch ourselves. transformers 5.0 sets it too late, after it has wrapped the sampler
    # to skip batches.
    if hasattr(loader, "set_epoch"):
        loader.set_epoch(finished_epochs)


class EpochGenerators:
    """The global generators as they were when the epoch began, for a sampler that uses them."""

    def __init__(self) -> None:
        self.present: dict[str, Any] | None = None
        self.saved: dict[str, Any] | None = None
        """Those of the checkpoint that was resumed from, until its epoch begins again."""

    def begin_epoch(self) -> None:
        """Note the generators. If the epoch is a resumed one, first set them back to its start."""
        if self.saved is not None:
            # The generators of the resumed step itself are restored later. If that step lies within
            # the epoch, this happens once the first batch has been read.
            restore_generators(self.saved, [])
        self.saved = None
        self.present = read_generators([])

    def save(self, checkpoint: Path, args: TrainingArguments, state: TrainerState) -> None:
        """Add the generators of the epoch in which a resume from `checkpoint` begins."""
        is_epoch_over = float(state.epoch or 0).is_integer()
        generators = read_generators([]) if is_epoch_over else self.present
        # Another callback may have moved the checkpoint away.
        with suppress(FileNotFoundError), _locate_file(checkpoint, args).open("wb") as file:
            torch.save(generators, file)

    def load(self, checkpoint: Path, args: TrainingArguments) -> None:
        path = _locate_file(checkpoint, args)
        # Load the file only if it is complete. A checkpoint of an older release lacks it, and a
        # killed rank may have written only half of it.
        if zipfile.is_zipfile(path):
            self.saved = torch.load(path, weights_only=True)


def _locate_file(checkpoint: Path, args: TrainingArguments) -> Path:
    return checkpoint / f"runtime_epoch_{args.process_index}.pth"
