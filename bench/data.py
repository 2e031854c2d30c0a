"""Samples a second of `runtime.data.loader`, beside torch's `DataLoader` over the same readers: `python -m bench.data`."""

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import runtime
from runtime.datasets.formats import FORMATS
from runtime.datasets.registry import look_up


def tokens(row: dict[str, Any]) -> torch.Tensor:
    return torch.tensor(row["ids"])


class Plain(IterableDataset):
    """Each worker reads and shuffles its own shards, and nobody keeps a position."""

    def __init__(self) -> None:
        self.index = look_up("rows", None).index

    def __iter__(self) -> Iterator[torch.Tensor]:
        first, step = (worker.id, worker.num_workers) if (worker := get_worker_info()) else (0, 1)
        for shard in range(first, self.index.shards, step):
            random.shuffle(records := self.index.records(shard))
            yield from map(tokens, map(FORMATS["jsonl"].decode, records))


def rate(loader: Iterable[Any]) -> float:
    begun = time.perf_counter()
    return sum(map(len, loader)) / (time.perf_counter() - begun)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=60_000)
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(
            json.dumps({"ids": list(range(n, n + 64))}) + "\n" for n in range(options.rows)
        )
        file.flush()
        runtime.DatasetRegistry().register("rows", file.name, "jsonl", shuffle=True)
        for workers in (0, 2):
            ours = runtime.data.loader(
                runtime.ShardedDataset("rows").map(tokens), 32, num_workers=workers
            )
            theirs = DataLoader(Plain(), 32, num_workers=workers)
            ratios = [rate(ours) / rate(theirs) for _ in range(options.turns)]
            print(
                f"{workers} workers: {statistics.median(ratios):.2f} × torch's ({min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main()
