"""Measure the CPU time of the first scan of JSON Lines, for several kinds of rows."""

from __future__ import annotations

import gzip
import json
import multiprocessing
import os
import random
import string
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import runtime
from bench import common, timing
from bench.common import Metrics, Side
from bench.results import Row

_MEGABYTES = 200
_DISTINCT_ROWS = 5000
_METRIC = "CPU time"
_ESCAPED_WORDS = [
    "größer",
    "été",
    "данные",
    "模型",
    "こんにちは",
    "🙂",
    '"said"',
    "\n\n",
    "\t",
    "C:\\",
]
_ROLES = ("system", "user", "assistant", "user", "assistant")


def make_vocabulary() -> list[str]:
    rng = random.Random(0)
    return ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(2, 8))) for _ in range(1000)]


_WORDS = make_vocabulary()
_CHAT_WORDS = _WORDS + 50 * _ESCAPED_WORDS


def make_prose(word_count: int, rng: random.Random) -> dict[str, Any]:
    return {"text": " ".join(rng.choices(_WORDS, k=word_count))}


def make_chat(rng: random.Random) -> dict[str, Any]:
    messages = []
    for role in _ROLES:
        words = rng.choices(_CHAT_WORDS, k=rng.randint(10, 90))
        messages.append({"role": role, "content": " ".join(words)})
    return {"messages": messages}


def make_tokens(rng: random.Random) -> dict[str, Any]:
    return {"tokens": rng.choices(range(50_000), k=512)}


class Kind(NamedTuple):
    """The rows of a file, and whether it is compressed."""

    make_row: Callable[[random.Random], dict[str, Any]]
    is_gzip: bool = False


KINDS = {
    "prose in rows of 4 KB": Kind(partial(make_prose, 680)),
    "prose in rows of 200 bytes": Kind(partial(make_prose, 32)),
    "chats": Kind(make_chat),
    "lists of tokens": Kind(make_tokens),
    "chats in gzip": Kind(make_chat, is_gzip=True),
}


def write_file(kind: Kind, folder: Path) -> tuple[Path, int]:
    """Write a file of this kind, and return its path and the size of its text."""
    rng = random.Random(0)
    rows = (kind.make_row(rng) for _ in range(_DISTINCT_ROWS))
    text = "".join(json.dumps(row) + "\n" for row in rows).encode()
    repeats = timing.scale_count(_MEGABYTES * 10**6 // len(text))
    path = folder / ("rows.jsonl.gz" if kind.is_gzip else "rows.jsonl")
    with gzip.open(path, "wb", compresslevel=1) if kind.is_gzip else open(path, "wb") as file:
        file.writelines([text] * repeats)
    return path, repeats * len(text)


def scan_with_ours(path: Path) -> None:
    runtime.DatasetRegistry().register(path.name, path, "jsonl")


def scan_with_peer(path: Path) -> None:
    import datasets

    datasets.load_dataset("json", data_files=str(path), split="train")


def time_scan(scan: Callable[[Path], None], path: Path, cache: Path) -> float:
    """Return the CPU seconds of a scan, in a process that has not scanned this file before."""
    os.environ.update(RUNTIME_DATASET_CACHE_DIR=str(cache), HF_HOME=str(cache), HF_HUB_OFFLINE="1")
    # A tiny file takes the imports out of the figure.
    warm_up = cache / "warm-up.jsonl"
    warm_up.write_text('{"n": 1}\n{"n": 2}\n')
    scan(warm_up)
    began = time.process_time()
    scan(path)
    return time.process_time() - began


def measure_scan(scan: Callable[[Path], None], path: Path, size: int) -> Metrics:
    spawn = multiprocessing.get_context("spawn")
    with common.make_workdir() as cache, ProcessPoolExecutor(1, spawn) as process:
        seconds = process.submit(time_scan, scan, path, cache).result()
    return {_METRIC: seconds / (size / 1e9)}


def compare_scans(peer: str, turns: int) -> list[Row]:
    rows = []
    for name, kind in KINDS.items():
        with common.make_workdir() as folder:
            path, size = write_file(kind, folder)
            sides = [
                Side("runtime", partial(measure_scan, scan_with_ours, path, size)),
                Side(peer, partial(measure_scan, scan_with_peer, path, size)),
            ]
            figures = common.take_turns(name, sides, turns)
        rows.append(Row(f"CPU time of a first scan of {name}", figures, _METRIC, "s/GB", [peer]))
    return rows
