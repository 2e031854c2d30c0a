"""A dataset's index: its files, and where in them each shard lies. It is made once, and kept by the master."""

from __future__ import annotations

import csv
import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

from runtime.datasets import sources
from runtime.datasets.formats import FORMATS, PACKED
from runtime.datasets.order import Order
from runtime.datasets.shares import MOST_SHARDS
from runtime.errors import ConfigError, DatasetError, RuntimeFault

_DIGESTED = 4096
"""Bytes at each end of a file."""


@dataclass(frozen=True)
class Index:
    """Samples are numbered through the files. `seed` None: it is not shuffled. Until it is `scanned` it has no `pieces`."""

    format: str
    files: list[str]
    sizes: list[int]
    content: str
    """A digest of the sizes, and of some bytes."""
    options: dict[str, Any]
    metadata: str
    shard_size: int
    seed: int | None
    total: int
    hows: list[dict[str, Any]] = field(default_factory=list)
    """By file, how it is read: the options, and what the scan has found out (encoding, delimiter, columns)."""
    pieces: list[list[list[int]]] = field(default_factory=list)
    """By shard: [file, first mark, last mark, samples]."""

    @property
    def shards(self) -> int:
        return -(-self.total // self.shard_size)

    def order(self, epoch: int) -> Order:
        return Order(self.total, self.shard_size, self.seed, epoch)

    def paths(self, shard: int) -> list[str]:
        return [self.files[piece[0]] for piece in self.pieces[shard]] if self.pieces else self.files

    def weights(self) -> list[int]:
        """The samples of each file; its bytes where those were not counted."""
        counts = [0] * len(self.files)
        for file, _, _, samples in (piece for shard in self.pieces for piece in shard):
            counts[file] += samples
        return counts if self.pieces else self.sizes

    def records(self, shard: int) -> list[Any]:
        """For the format's `decode`."""
        records: list[Any] = []
        for number, start, end, samples in self.pieces[shard]:
            path, why = self.files[number], "it has another number of rows"
            with sources.opened(path, self.sizes[number]) as file:
                try:
                    found = FORMATS[self.format].read(file, start, end, self.hows[number])
                except ConfigError:
                    raise
                except (ValueError, csv.Error) as error:
                    found, why = [], str(error)
            if len(found) != samples:
                unit = "row" if self.format == "parquet" else "byte"
                raise DatasetError(
                    f"{path} is damaged after {unit} {start}, or has changed since it was registered: {why}",
                    path,
                )
            records += found
        return records

    def scanned(self) -> Index:
        """Reads all files, unless that was done. Raises `DatasetError`."""
        if self.pieces:
            return self
        hows, pieces, total = [dict(self.options) for _ in self.files], list[Any](), 0
        for number, how in enumerate(hows):
            for piece in self._scan(number, how, self.shard_size - total % self.shard_size):
                if total % self.shard_size == 0:
                    pieces.append([])
                pieces[-1].append([number, *piece])
                total += piece[2]
                refuse_many(len(pieces))
        columns = {
            frozenset(how["columns"]) - {""}: path
            for how, path in zip(hows, self.files, strict=True)
            if how.get("columns")
        }
        if len(columns) > 1:
            (one, first), (other, second), *_ = columns.items()
            raise DatasetError(
                f"{first} and {second} have different columns: only one has {sorted(one ^ other)!s:.100}",
                second,
            )
        if not total or self.total not in (0, total):
            others = " and the other files" if len(self.files) > 1 else ""
            said = f", but total_samples={self.total}" if self.total else ""
            raise DatasetError(f"{self.files[0]}{others}: {total} samples are there{said}")
        return replace(self, total=total, hows=hows, pieces=pieces)

    def _scan(self, number: int, how: dict[str, Any], room: int) -> Iterator[tuple[int, int, int]]:
        path = self.files[number]
        with sources.opened(
            path, self.sizes[number], 8192 if self.format == "parquet" else 16 << 20
        ) as file:
            if (head := file.read(24)).startswith(PACKED):
                raise DatasetError(
                    f"{path} is compressed, or a workbook. Shards begin in the midst of files: unpack it, or use parquet",
                    path,
                )
            if head.startswith(b"version https://git-lfs"):
                raise DatasetError(f"{path} is only a pointer: run `git lfs pull`", path)
            file.seek(0)
            try:
                yield from _cut(FORMATS[self.format].scan(file, path, how), room, self.shard_size)
            except RuntimeFault:
                raise
            except (ValueError, LookupError) as error:
                raise DatasetError(f"{path}: {error}", path) from None


def _cut(marks: Iterable[int], room: int, shard_size: int) -> Iterator[tuple[int, int, int]]:
    """First mark, last mark and samples of a file's pieces, of which the first has `room` samples."""
    start = next(rest := iter(marks))
    while (
        some := marks[start + 1 :][:room] if isinstance(marks, range) else list(islice(rest, room))
    ):
        yield start, some[-1], len(some)
        start, room = some[-1], shard_size


def refuse_many(shards: int) -> None:
    if shards > MOST_SHARDS:
        raise DatasetError(f"a dataset may have {MOST_SHARDS:,} shards: raise shard_size")


def content_of(files: dict[str, int]) -> str:
    """Tells datasets apart without reading them, wherever their copies lie."""
    digest = hashlib.sha256(str(list(files.values())).encode())
    paths = list(files)
    for path in paths if len(paths) < 2 else (paths[0], paths[-1]):
        with sources.opened(path, files[path]) as file:
            digest.update(file.read(_DIGESTED))
            file.seek(max(0, files[path] - _DIGESTED))
            digest.update(file.read(_DIGESTED))
    return digest.hexdigest()[:16]
