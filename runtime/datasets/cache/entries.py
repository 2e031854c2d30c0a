"""Write and read cache entries, each of which finds the samples of a part by their numbers.

    copy      the samples' bytes; empty if they are read from the dataset's own file
    table     a row for each sample: its offset, its size and a checksum
    summary   JSON: the number of samples, and what the entry's maker has noted
    trailer   the size and the checksum of the summary

Everything that is read is checked, so a damaged entry never gives a wrong sample.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import IO, Any

from xxhash import xxh3_64_intdigest

VERSION = 1

ReadAt = Callable[[int, int], bytes]
"""A function that reads bytes by size and offset, as `os.pread` does."""

_MARK = struct.Struct("<Q")
_ROW = struct.Struct("<QII")
_TRAILER = struct.Struct("<QQ")
_CHUNK_BYTES = 1 << 20


class DamagedEntry(Exception):
    """An entry was cut off, overwritten or deleted."""


@dataclass(frozen=True)
class CacheEntry:
    """The summary of an entry. `table` is the offset of its table."""

    count: int
    table: int
    has_copy: bool
    notes: dict[str, Any]

    def read_sample(self, number: int, read_entry: ReadAt, read_original: ReadAt) -> bytes:
        """Return the bytes of the entry's sample with this number. Raises `DamagedEntry`."""
        row = read_entry(_ROW.size, self.table + number * _ROW.size)
        if len(row) != _ROW.size:
            raise DamagedEntry
        start, size, checksum = _ROW.unpack(row)

        if not self.has_copy:
            if checksum != _compute_checksum(number, start, size, b""):
                raise DamagedEntry
            return read_original(size, start)

        if start + size > self.table:
            raise DamagedEntry
        data = read_entry(size, start)
        if checksum != _compute_checksum(number, start, size, data):
            raise DamagedEntry
        return data


def read_entry(read: ReadAt, size: int) -> CacheEntry:
    """Read the summary of an entry of `size` bytes. Raises `DamagedEntry`."""
    trailer_start = size - _TRAILER.size
    if trailer_start < 0:
        raise DamagedEntry
    summary_size, checksum = _TRAILER.unpack(read(_TRAILER.size, trailer_start))
    if summary_size > trailer_start:
        raise DamagedEntry
    summary = read(summary_size, trailer_start - summary_size)
    if xxh3_64_intdigest(summary) != checksum:
        raise DamagedEntry
    return CacheEntry(**json.loads(summary))


class EntryWriter:
    """Writes an entry to `file`. The marks wait in `scratch`, since there may be billions."""

    def __init__(self, file: IO[bytes], scratch: IO[bytes]) -> None:
        self.has_copy = False
        self.notes: dict[str, Any] = {}
        self._file = file
        self._scratch = scratch

    def create_copy(self) -> IO[bytes]:
        """Return the file for the samples' bytes. The marks are then offsets in it."""
        self.has_copy = True
        return self._file

    def add_mark(self, mark: int) -> None:
        """Note the offset before the first sample, or the one after the next sample."""
        self._scratch.write(_MARK.pack(mark))

    def add_samples(self, samples: Iterable[bytes]) -> None:
        """Make these bytes the entry's samples."""
        copy = self.create_copy()
        end = 0
        self.add_mark(end)
        for sample in samples:
            end += copy.write(sample)
            self.add_mark(end)

    def finish(self) -> None:
        """Append the table, the summary and the trailer."""
        count = self._scratch.tell() // _MARK.size - 1
        table = self._file.seek(0, os.SEEK_END)

        rows = bytearray()
        for number, (start, end) in enumerate(pairwise(self._read_marks())):
            size = end - start
            data = b""
            if self.has_copy:
                self._file.seek(start)
                data = self._file.read(size)
            rows += _ROW.pack(start, size, _compute_checksum(number, start, size, data))
            if len(rows) >= _CHUNK_BYTES:
                self._append(rows)
                rows.clear()
        self._append(rows)

        summary = json.dumps(vars(CacheEntry(count, table, self.has_copy, self.notes))).encode()
        self._append(summary + _TRAILER.pack(len(summary), xxh3_64_intdigest(summary)))
        self._file.flush()

    def _read_marks(self) -> Iterator[int]:
        self._scratch.seek(0)
        while chunk := self._scratch.read(_CHUNK_BYTES):
            for (mark,) in _MARK.iter_unpack(chunk):
                yield mark

    def _append(self, data: bytes | bytearray) -> None:
        self._file.seek(0, os.SEEK_END)
        self._file.write(data)


def _compute_checksum(number: int, start: int, size: int, data: bytes) -> int:
    # The seed makes the checksum cover the row itself, and its place in the table.
    seed = start ^ (size << 32) ^ (number << 20)
    return xxh3_64_intdigest(data, seed) & 0xFFFFFFFF
