"""The text: the source of Python's own standard library, as bytes, split by file.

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
    return hashlib.sha256(name.encode()).digest()[0] * 100 < HELD_OUT_PERCENT * 256


def load_text(held_out: bool) -> Tensor:
    """All files of one part, one after the other, as one tensor of bytes."""
    library = Path(sysconfig.get_path("stdlib"))
    files = {path.relative_to(library): path for path in library.rglob("*.py")}
    texts = [
        files[name].read_bytes()
        for name in sorted(files)
        if not SKIPPED & set(name.parts) and is_held_out(name.as_posix()) == held_out
    ]
    return torch.from_numpy(np.frombuffer(b"\n".join(texts), dtype=np.uint8).copy())


def random_rows(text: Tensor, rows: int, length: int, seed: int) -> tuple[Tensor, Tensor]:
    """Inputs and targets (each one byte further on), [rows, length] each.

    They follow from `seed` alone.
    """
    starts = np.random.default_rng(seed).integers(len(text) - length, size=rows)
    cut = torch.stack([text[start : start + length + 1] for start in starts]).long()
    return cut[:, :-1], cut[:, 1:]


def write_rows(path: Path, length: int) -> None:
    """The training text as a dataset file: pieces of `length` bytes, each a line of JSON."""
    text = load_text(held_out=False).numpy().tobytes().decode("latin-1")
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".part").open("w") as file:
        file.writelines(
            json.dumps(text[at : at + length]) + "\n" for at in range(0, len(text) - length, length)
        )
    path.with_suffix(".part").replace(path)


def batches(settings: Settings) -> DataLoader:
    """This rank's batches, [batch, context + 1] each. All trainers together see each row once in an epoch."""
    length = max(settings.context, 128) + 1
    path = Path(settings.out) / f"rows-{length}.jsonl"
    if runtime.current_worker().actor_info.rank == 0 and not path.exists():
        write_rows(path, length)
    runtime.barrier("rows")
    runtime.DatasetRegistry().register("text", path, "jsonl", shuffle=True, seed=settings.seed)
    rows = runtime.ShardedDataset("text").map(
        lambda row: torch.tensor(list(map(ord, row[: settings.context + 1])))
    )
    return runtime.data.loader(rows, settings.batch)
