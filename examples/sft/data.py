"""Load the training text, which is the source of Python's standard library, as bytes.

Every machine has it, nothing is downloaded, and whether a file is held out depends on its name
alone, so the split is the same everywhere.
"""

from __future__ import annotations

import hashlib
import json
import sysconfig
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

import runtime
from examples.sft.settings import Settings

HELD_OUT_PERCENT = 5
SKIPPED = {"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"}


def is_held_out(name: str) -> bool:
    """Return whether the file `name` is kept out of training, for evaluation."""
    first_byte = hashlib.sha256(name.encode()).digest()[0]
    return first_byte * 100 < HELD_OUT_PERCENT * 256


def load_text(held_out: bool) -> Tensor:
    """Return all held-out files, or all training files, joined into one tensor of bytes."""
    library = Path(sysconfig.get_path("stdlib"))
    files = {path.relative_to(library): path for path in library.rglob("*.py")}
    texts = [
        files[name].read_bytes()
        for name in sorted(files)
        if not SKIPPED & set(name.parts) and is_held_out(name.as_posix()) == held_out
    ]
    return torch.from_numpy(np.frombuffer(b"\n".join(texts), dtype=np.uint8).copy())


def draw_rows(text: Tensor, rows: int, length: int, seed: int) -> tuple[Tensor, Tensor]:
    """Draw inputs and their targets, each of shape [rows, length].

    A target is the byte that follows its input. The draw depends on `seed` alone.
    """
    starts = np.random.default_rng(seed).integers(len(text) - length, size=rows)
    windows = torch.stack([text[start : start + length + 1] for start in starts]).long()
    return windows[:, :-1], windows[:, 1:]


def write_rows(path: Path, length: int) -> None:
    """Write the training text as a dataset file, with `length` bytes in each line of JSON."""
    text = load_text(held_out=False).numpy().tobytes().decode("latin-1")
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".part")
    with unfinished.open("w") as file:
        for start in range(0, len(text) - length, length):
            file.write(json.dumps(text[start : start + length]) + "\n")
    unfinished.replace(path)


def make_loader(settings: Settings) -> DataLoader:
    """Return a loader of this rank's batches, each of shape [batch, context + 1].

    All trainers together see each row once in an epoch.
    """
    length = max(settings.context, 128) + 1
    path = Path(settings.out) / f"rows-{length}.jsonl"
    if runtime.current_worker().actor_info.rank == 0 and not path.exists():
        write_rows(path, length)
    runtime.barrier("rows")
    runtime.DatasetRegistry().register("text", path, "jsonl", shuffle=True, seed=settings.seed)

    def encode(row: str) -> Tensor:
        return torch.tensor([ord(character) for character in row[: settings.context + 1]])

    rows = runtime.ShardedDataset("text").map(encode)
    return runtime.data.loader(rows, settings.batch)
