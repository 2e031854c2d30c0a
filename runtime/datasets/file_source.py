"""`FileSource`: the samples of registered files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from runtime.datasets.cursors import Task
from runtime.datasets.index import Index
from runtime.datasets.pipeline import Reader
from runtime.datasets.source import Source


class FileSource(Source):
    """Reads registered files. The samples of `mix` shards are shuffled together, and `ahead`
    more shards are fetched from S3 meanwhile."""

    def __init__(self, name: str, index: Index, mix: int, ahead: int = 0) -> None:
        self.name = name
        self._index = index
        self._mix = mix
        self._ahead = ahead
        self._reader: Reader | None = None

    def __len__(self) -> int:
        return self._index.total

    def describe(self) -> dict[str, Any]:
        return {
            "samples": self._index.total,
            "files": self._index.content,
            "shard_size": self._index.shard_size,
            "seed": self._index.seed,
            "mix": self._mix,
        }

    def prepare(self) -> None:
        self._open_reader()

    def read(self, epoch: int, positions: Sequence[int]) -> list[Any]:
        reader = self._open_reader()
        samples = []
        for start, end in _find_runs(positions):
            samples += reader.read(Task(epoch, start, end, start, end))
        return samples

    def _open_reader(self) -> Reader:
        if self._reader is None:
            self._reader = Reader(self._index.scanned(), self._mix, self._ahead)
        return self._reader


def _find_runs(positions: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each run of consecutive positions."""
    begin = 0
    for index, position in enumerate(positions, 1):
        if index == len(positions) or positions[index] != position + 1:
            yield positions[begin], position + 1
            begin = index
