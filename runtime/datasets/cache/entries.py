"""Write and read cache entries, each of which finds the samples of a part by their numbers.

    copy      the samples' bytes; empty if they are read from the dataset's own file
    table     a row for each sample: its offset, its size and a checksum
    summary   JSON: the number of samples, and what the entry's maker has noted
    trailer   the size and the checksum of the summary

The table is read by *pages* of rows, which spares most samples a system call.
Everything that is read is checked, so a damaged entry never gives a wrong sample.

An entry appears by a rename and may be deleted at any time, so locks only save double work. The
master keeps only the counts of samples and the bounds of blocks.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import accumulate, islice, repeat
from typing import IO, Any

import numpy as np
from xxhash import xxh3_64_intdigest

VERSION = 1
ROWS_PER_PAGE = 256
"""These fill 4 KiB, which is the least that Linux fetches from a disk or a file server."""

ReadAt = Callable[[int, int], bytes]
"""A function that reads bytes by size and offset, as `os.pread` does."""

_SAMPLE_OFFSET_STRUCT = struct.Struct("<Q")
_TABLE_ROW_STRUCT = struct.Struct("<QII")
_TABLE_ROW_DTYPE = np.dtype([("start", "<u8"), ("size", "<u4"), ("checksum", "<u4")])
"""The same row, for writing many at once."""
_TRAILER_STRUCT = struct.Struct("<QQ")
_CHECKSUM_MASK = 0xFFFFFFFF
_ROWS_PER_WRITE = 8192

TABLE_ROW_BYTES = _TABLE_ROW_STRUCT.size


class DamagedEntry(Exception):
    """An entry was cut off, overwritten or deleted."""


@dataclass(frozen=True)
class CacheEntry:
    """The summary of one cache file. `table` is the byte offset of its table of samples."""

    count: int
    table: int
    has_copy: bool
    notes: dict[str, Any]

    def read_page(self, page_number: int, read_entry: ReadAt) -> bytes:
        """Return a page of the table, whose rows are not checked yet. Raises `DamagedEntry`."""
        first = page_number * ROWS_PER_PAGE
        size = min(ROWS_PER_PAGE, self.count - first) * _TABLE_ROW_STRUCT.size
        page = read_entry(size, self.table + first * _TABLE_ROW_STRUCT.size)
        if len(page) != size:
            raise DamagedEntry
        return page

    def read_sample(
        self, number: int, page: bytes, read_entry: ReadAt, read_original: ReadAt
    ) -> bytes:
        """Return the bytes of the sample with this number, whose row is in `page`.

        Raises `DamagedEntry`.
        """
        row_offset = number % ROWS_PER_PAGE * _TABLE_ROW_STRUCT.size
        start, size, checksum = _TABLE_ROW_STRUCT.unpack_from(page, row_offset)
        seed = _make_seed(number, start, size)

        if not self.has_copy:
            if checksum != xxh3_64_intdigest(b"", seed) & _CHECKSUM_MASK:
                raise DamagedEntry
            return read_original(size, start)

        if start + size > self.table:
            raise DamagedEntry
        data = read_entry(size, start)
        if checksum != xxh3_64_intdigest(data, seed) & _CHECKSUM_MASK:
            raise DamagedEntry
        return data


def locate_sample(number: int, page: bytes) -> tuple[int, int]:
    """Return where a sample starts and ends. This is not checked, so it serves only as a hint."""
    row_offset = number % ROWS_PER_PAGE * _TABLE_ROW_STRUCT.size
    start, size, _ = _TABLE_ROW_STRUCT.unpack_from(page, row_offset)
    return start, start + size


def read_entry(read: ReadAt, size: int) -> CacheEntry:
    """Read the summary of an entry of `size` bytes. Raises `DamagedEntry`."""
    trailer_start = size - _TRAILER_STRUCT.size
    if trailer_start < 0:
        raise DamagedEntry
    summary_size, checksum = _TRAILER_STRUCT.unpack(read(_TRAILER_STRUCT.size, trailer_start))
    if summary_size > trailer_start:
        raise DamagedEntry
    summary = read(summary_size, trailer_start - summary_size)
    if xxh3_64_intdigest(summary) != checksum:
        raise DamagedEntry
    return CacheEntry(**json.loads(summary))


class EntryWriter:
    """Writes a cache entry to `file`.

    The byte offsets of the samples (marks) are collected in the file `scratch`, since there may be
    billions.
    """

    def __init__(self, file: IO[bytes], scratch: IO[bytes]) -> None:
        self.has_copy = False
        self.notes: dict[str, Any] = {}
        self._file = file
        self._scratch = scratch

    def create_copy(self) -> IO[bytes]:
        """Return the file to copy the samples' bytes into. Offsets then refer to that file."""
        self.has_copy = True
        return self._file

    def add_marks(self, marks: Iterable[int]) -> None:
        """Record the next sample boundaries: where sample 0 begins, then where each sample ends."""
        self._scratch.write(b"".join(map(_SAMPLE_OFFSET_STRUCT.pack, marks)))

    def add_samples(self, samples: Iterable[bytes]) -> None:
        """Copy these encoded samples into the entry, and record their offsets."""
        copy = self.create_copy()
        marks = accumulate(map(copy.write, samples), initial=0)
        while batch := list(islice(marks, _ROWS_PER_WRITE)):
            self.add_marks(batch)

    def finish(self) -> None:
        """Append the table, the summary and the trailer."""
        count = self._scratch.tell() // _SAMPLE_OFFSET_STRUCT.size - 1
        table = self._file.seek(0, os.SEEK_END)

        for first in range(0, count, _ROWS_PER_WRITE):
            numbers = range(first, min(first + _ROWS_PER_WRITE, count))
            self._append_to_file(self._pack_table_rows(numbers))

        summary = json.dumps(vars(CacheEntry(count, table, self.has_copy, self.notes))).encode()
        self._append_to_file(
            summary + _TRAILER_STRUCT.pack(len(summary), xxh3_64_intdigest(summary))
        )
        self._file.flush()

    def _pack_table_rows(self, numbers: range) -> bytes:
        """Return the rows of these samples. A loop in Python would take longer than their scan."""
        self._scratch.seek(numbers.start * _SAMPLE_OFFSET_STRUCT.size)
        packed_marks = self._scratch.read((len(numbers) + 1) * _SAMPLE_OFFSET_STRUCT.size)
        marks = np.frombuffer(packed_marks, _SAMPLE_OFFSET_STRUCT.format)
        starts = marks[:-1]
        sizes = np.diff(marks)
        seeds = _make_seed(np.arange(numbers.start, numbers.stop, dtype=np.uint64), starts, sizes)

        samples: Iterable[bytes] = repeat(b"")
        if self.has_copy:
            self._file.seek(int(starts[0]))
            samples = map(self._file.read, sizes.tolist())
        digests = np.fromiter(map(xxh3_64_intdigest, samples, seeds.tolist()), np.uint64)

        rows = np.empty(len(numbers), _TABLE_ROW_DTYPE)
        rows["start"] = starts
        rows["size"] = sizes
        rows["checksum"] = digests & _CHECKSUM_MASK
        if (rows["size"] != sizes).any():
            raise OverflowError("a sample has 4 GiB or more")
        return rows.tobytes()

    def _append_to_file(self, data: bytes) -> None:
        self._file.seek(0, os.SEEK_END)
        self._file.write(data)


def _make_seed(number: Any, start: Any, size: Any) -> Any:
    """Return the seed that makes a checksum cover its row itself, and its place in the table.

    The arguments are integers, or arrays of them for many rows.
    """
    return start ^ (size << 32) ^ (number << 20)
