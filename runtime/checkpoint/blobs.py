"""Blobs: runs of bytes that are known by their content, and of which any range can be checked.

A stored blob is its bytes and then a table with the digest of each block. Its id is the SHA-256 of
that table. It lies in the files of one or several ranks, as the manifest's extents say.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar

from xxhash import xxh3_128_digest

from runtime.base.serial import map_on_threads
from runtime.checkpoint.layout import name_part
from runtime.errors import CheckpointCorrupt
from runtime.storage.store import Store
from runtime.transport.memory import allocate

FORMAT = 3
"""The format in which states are saved (`docs/checkpoint-format.md`)."""

BLOCK_BYTES = 1 << 20
SPAN_BYTES = 16 * BLOCK_BYTES
"""About so much is read with one request."""
_DIGEST_BYTES = 32
_READERS = 8
_FEW_CORES = 2

T = TypeVar("T")

CHECKSUMS: dict[int, Callable[[memoryview], bytes]] = {
    2: lambda block: sha256(block).digest(),
    # XXH3 is as fast as memory, where SHA-256 is slower than a disk. Equal digests make ranks write
    # a blob only once, so 64 bits would be too few. The zeros keep the table as long as in format 2,
    # on which programs rely that read the files without this package.
    3: lambda block: xxh3_128_digest(block) + bytes(16),
}
"""Gives the digest of a block, for each format of states that can be read."""


def compute_stored_size(size: int) -> int:
    """Return the size of `size` bytes with their table, which is the room that `seal` needs."""
    return size + _divide_up(size, BLOCK_BYTES) * _DIGEST_BYTES


def _compute_data_size(stored: int) -> int:
    """Return the size of a stored blob without its table."""
    return stored - _divide_up(stored, BLOCK_BYTES + _DIGEST_BYTES) * _DIGEST_BYTES


def seal(stored: memoryview) -> str:
    """Write the table behind the bytes, and return the blob's id."""
    size = _compute_data_size(len(stored))
    data = stored[:size]
    checksum = CHECKSUMS[FORMAT]
    stored[size:] = b"".join(
        checksum(data[at : at + BLOCK_BYTES]) for at in range(0, size, BLOCK_BYTES)
    )
    return sha256(stored[size:]).hexdigest()


class BlobRange(NamedTuple):
    """A range of a blob, and the callback that gets its bytes. They are valid during the call."""

    blob: str
    start: int
    end: int
    take: Callable[[memoryview], object]


class BlobReader:
    """Reads the blobs of one step. Raises `CheckpointCorrupt`, and the store's `OSError`."""

    def __init__(self, store: Store, manifest: Mapping[str, Any]) -> None:
        self._parts = store.open_subfolder(manifest["folder"])
        self._step = manifest["step"]
        self._checksum = CHECKSUMS[manifest["format"]]
        self._extents: Mapping[str, list[list[int]]] = manifest["blobs"]
        self._tables: dict[str, memoryview] = {}

    def size(self, blob: str) -> int:
        """Return the size of a blob's data."""
        stored = sum(length for _, _, length in self._extents[blob])
        return _compute_data_size(stored)

    def whole(self, blob: str) -> bytes:
        """Read and check all data of a blob."""
        data = allocate(self.size(blob))
        self._read_blocks(blob, 0, data)
        return bytes(data)

    def fetch(self, wanted: Iterable[BlobRange]) -> None:
        """Read and check the ranges, and call their callbacks on this thread, in their order.

        No callback sees a byte that has not been checked.
        """
        # New pages cost more than reading and checking together, so the buffers go round.
        spare_buffers: deque[memoryview] = deque()

        def read(span: _BlockSpan) -> tuple[_BlockSpan, memoryview]:
            size = min(span.end, self.size(span.blob)) - span.start
            buffer = _take_buffer(spare_buffers, size)
            self._read_blocks(span.blob, span.start, buffer[:size])
            return span, buffer

        for span, buffer in self._map(read, _join_to_spans(wanted)):
            for one in span.wanted:
                one.take(buffer[one.start - span.start : one.end - span.start])
            spare_buffers.append(buffer)

    def verify(self) -> None:
        """Read and check all blobs."""
        sizes = ((blob, self.size(blob)) for blob in self._extents)
        self.fetch(
            BlobRange(blob, at, min(size, at + SPAN_BYTES), lambda data: None)
            for blob, size in sizes
            for at in range(0, size, SPAN_BYTES)
        )

    def _map(self, read: Callable[[_BlockSpan], T], spans: Iterable[_BlockSpan]) -> Iterator[T]:
        """Call `read` for each span, ahead of the caller where that is faster."""
        # The kernel reads ahead in files by itself. Without spare cores, threads only push each
        # other's buffers out of the processor's cache, which costs half as much time again.
        if self._parts.is_file_system and len(os.sched_getaffinity(0)) <= _FEW_CORES:
            return map(read, spans)
        return map_on_threads(read, spans, _READERS)

    def _read_blocks(self, blob: str, start: int, into: memoryview) -> None:
        """Fill `into` with whole blocks, from byte `start` on, and check them."""
        table = self._load_table(blob)
        self._read_stored(blob, start, into)
        for at in range(0, len(into), BLOCK_BYTES):
            block = into[at : at + BLOCK_BYTES]
            entry = (start + at) // BLOCK_BYTES * _DIGEST_BYTES
            if self._checksum(block) != table[entry : entry + _DIGEST_BYTES]:
                raise self._damaged(blob, start + at, start + at + len(block))

    def _load_table(self, blob: str) -> memoryview:
        if blob not in self._tables:
            start = self.size(blob)
            end = compute_stored_size(start)
            table = allocate(end - start)
            self._read_stored(blob, start, table)
            if sha256(table).hexdigest() != blob:
                raise self._damaged(blob, start, end)
            self._tables[blob] = table
        return self._tables[blob]

    def _read_stored(self, blob: str, start: int, into: memoryview) -> None:
        filled = 0
        for name, at, length in self._locate(blob, start, start + len(into)):
            try:
                found = self._parts.read_into(name, at, into[filled : filled + length])
            except FileNotFoundError:
                raise self._error(name, "is missing") from None
            if found < length:
                raise self._error(name, "is too short")
            filled += length

    def _locate(self, blob: str, start: int, end: int) -> Iterator[tuple[str, int, int]]:
        """Yield file, offset and length for each piece of a range of a stored blob."""
        for rank, at, length in self._extents[blob]:
            if start < length and end > 0:
                skipped = max(0, start)
                yield name_part(rank), at + skipped, min(end, length) - skipped
            start -= length
            end -= length

    def _damaged(self, blob: str, start: int, end: int) -> CheckpointCorrupt:
        names = " or ".join(name for name, _, _ in self._locate(blob, start, end))
        return self._error(names, "is damaged: its bytes are not those that were saved")

    def _error(self, name: str, what: str) -> CheckpointCorrupt:
        return CheckpointCorrupt(
            f"step {self._step}: {self._parts.path}/{name} {what}", self._step, name
        )


class _BlockSpan(NamedTuple):
    """Whole blocks that are read with one request, and the ranges that lie in them."""

    blob: str
    start: int
    end: int
    wanted: list[BlobRange]

    @classmethod
    def around(cls, wanted: list[BlobRange]) -> _BlockSpan:
        """Make the span of sorted ranges of one blob."""
        first_block = wanted[0].start // BLOCK_BYTES
        end_block = _divide_up(max(one.end for one in wanted), BLOCK_BYTES)
        return cls(wanted[0].blob, first_block * BLOCK_BYTES, end_block * BLOCK_BYTES, wanted)


def _join_to_spans(wanted: Iterable[BlobRange]) -> Iterator[_BlockSpan]:
    """Join ranges that lie close together."""
    joined: list[BlobRange] = []
    for one in sorted(wanted, key=lambda one: one[:3]):
        if joined and (
            one.blob != joined[0].blob
            or one.start > joined[-1].end + BLOCK_BYTES
            or one.end > joined[0].start + SPAN_BYTES
        ):
            yield _BlockSpan.around(joined)
            joined = []
        joined.append(one)
    if joined:
        yield _BlockSpan.around(joined)


def _take_buffer(spare_buffers: deque[memoryview], size: int) -> memoryview:
    """Take a spare buffer of at least `size` bytes, or make one. Any thread may call this."""
    try:
        buffer = spare_buffers.pop()
    except IndexError:
        pass
    else:
        if len(buffer) >= size:
            return buffer
    # A span is up to a block longer at each end. Pages that nobody touches cost nothing.
    return allocate(max(size, SPAN_BYTES + 2 * BLOCK_BYTES))


def _divide_up(size: int, unit: int) -> int:
    return (size + unit - 1) // unit
