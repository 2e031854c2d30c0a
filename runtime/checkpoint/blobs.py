"""Blobs: runs of bytes that are known by their content, and of which any range can be checked.

A stored blob is its bytes and then a table with the SHA-256 of each block. Its id is the SHA-256 of that table. It lies
in the files of one or several ranks, as the manifest's extents say.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Any, NamedTuple

from runtime.checkpoint.lane import side_by_side
from runtime.checkpoint.layout import part_name
from runtime.checkpoint.store import Store
from runtime.errors import CheckpointCorrupt

BLOCK = 1 << 20
SPAN = 16 * BLOCK
"""About so much is read with one request."""
_DIGEST = 32
_READERS = 8


def stored_size(size: int) -> int:
    return size + -(-size // BLOCK) * _DIGEST


def data_size(stored: int) -> int:
    return stored - -(-stored // (BLOCK + _DIGEST)) * _DIGEST


def seal(stored: memoryview) -> str:
    """Write the table behind the bytes; gives the id."""
    size = data_size(len(stored))
    spans = (stored[at : min(size, at + SPAN)] for at in range(0, size, SPAN))
    threads = min(4, max(1, len(os.sched_getaffinity(0)) // 16))  # a host has about 8 writers
    stored[size:] = b"".join(side_by_side(_table_of, spans, threads))
    return sha256(stored[size:]).hexdigest()


def _table_of(data: memoryview) -> bytes:
    return b"".join(sha256(data[at : at + BLOCK]).digest() for at in range(0, len(data), BLOCK))


class Wanted(NamedTuple):
    """A range of a blob, and the callback that gets its bytes."""

    blob: str
    start: int
    end: int
    take: Callable[[memoryview], object]


class Blobs:
    """Reads the blobs of one step. Raises `CheckpointCorrupt`, and `OSError` for what the store says."""

    def __init__(self, store: Store, manifest: Mapping[str, Any]) -> None:
        self._parts, self._step = store.below(manifest["folder"]), manifest["step"]
        self._extents: Mapping[str, list[list[int]]] = manifest["blobs"]
        self._tables: dict[str, bytearray] = {}

    def size(self, blob: str) -> int:
        return data_size(sum(length for _, _, length in self._extents[blob]))

    def whole(self, blob: str) -> bytes:
        return bytes(self._checked(blob, 0, self.size(blob)))

    def fetch(self, wanted: Iterable[Wanted]) -> None:
        """Threads read and check; the callbacks run on the caller's."""

        def read(span: list[Wanted]) -> tuple[list[Wanted], memoryview]:
            return span, self._checked(span[0].blob, span[0].start, max(one.end for one in span))

        for span, data in side_by_side(read, _spans(wanted), _READERS):
            for one in span:
                one.take(data[one.start - span[0].start : one.end - span[0].start])

    def verify(self) -> None:
        sizes = ((blob, self.size(blob)) for blob in self._extents)
        self.fetch(
            Wanted(blob, at, min(size, at + SPAN), lambda data: None)
            for blob, size in sizes
            for at in range(0, size, SPAN)
        )

    def _checked(self, blob: str, start: int, end: int) -> memoryview:
        size, first, last = self.size(blob), start // BLOCK, -(-end // BLOCK)
        if (table := self._tables.get(blob)) is None:
            table = self._stored(blob, size, stored_size(size))
            if sha256(table).hexdigest() != blob:
                raise self._damaged(blob, size, stored_size(size))
            self._tables[blob] = table
        data = memoryview(self._stored(blob, first * BLOCK, min(size, last * BLOCK)))
        for block in range(first, last):
            if (
                _table_of(data[(block - first) * BLOCK :][:BLOCK])
                != table[block * _DIGEST : (block + 1) * _DIGEST]
            ):
                raise self._damaged(blob, block * BLOCK, min(size, (block + 1) * BLOCK))
        return data[start - first * BLOCK : end - first * BLOCK]

    def _stored(self, blob: str, start: int, end: int) -> bytearray:
        pieces = []
        for name, at, length in self._places(blob, start, end):
            try:
                pieces.append(self._parts.read(name, at, length))
            except FileNotFoundError:
                raise self._error(name, "is missing") from None
            if len(pieces[-1]) < length:
                raise self._error(name, "is too short")
        return bytearray().join(pieces)  # torch.frombuffer warns of bytes that cannot be changed

    def _places(self, blob: str, start: int, end: int) -> Iterator[tuple[str, int, int]]:
        for rank, at, length in self._extents[blob]:
            if start < length and end > 0:
                yield part_name(rank), at + max(0, start), min(end, length) - max(0, start)
            start, end = start - length, end - length

    def _damaged(self, blob: str, start: int, end: int) -> CheckpointCorrupt:
        names = " or ".join(name for name, _, _ in self._places(blob, start, end))
        return self._error(names, "is damaged: its bytes are not those that were saved")

    def _error(self, name: str, what: str) -> CheckpointCorrupt:
        return CheckpointCorrupt(
            f"step {self._step}: {self._parts.path}/{name} {what}", self._step, name
        )


def _spans(wanted: Iterable[Wanted]) -> Iterator[list[Wanted]]:
    """Ranges that lie close together are read as one."""
    span: list[Wanted] = []
    for one in sorted(wanted, key=lambda one: one[:3]):
        if span and (
            one.blob != span[0].blob
            or one.start > span[-1].end + BLOCK
            or one.end > span[0].start + SPAN
        ):
            yield span
            span = []
        span.append(one)
    if span:
        yield span
