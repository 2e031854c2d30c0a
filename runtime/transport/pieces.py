"""Sends large buffers over ZeroMQ in pieces, and puts them together again.

A record with large buffers leaves as a SPLIT message, which lists the buffers that were cut out and
holds the rest of the record. The buffers follow in PIECE messages. Messages with other records go
between the pieces, so that they wait for one piece and not for gigabytes. An ordered record that is
not complete yet holds back the ordered records behind it.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from runtime.errors import WireError
from runtime.transport.memory import allocate
from runtime.transport.outbox import Outbox
from runtime.transport.segments import SegmentWriter
from runtime.transport.settings import SocketSettings
from runtime.wire import frames
from runtime.wire.frames import Buffer, FrameLimits, Record, RecordBatch

_SPLIT_ENTRY = struct.Struct("<IQ")
"""The layout in which a SPLIT message announces a large buffer: its index and its size."""

ReserveSharedMemory = Callable[[bytes, list[int]], SegmentWriter | None]
"""Given a record's header and the sizes of its large buffers, returns shared memory for them."""


class OutgoingMessage(NamedTuple):
    """The parts of one ZeroMQ message, with the number of records and bytes that it carries."""

    parts: list[Buffer]
    record_count: int
    size: int


class SplitRecord(NamedTuple):
    """A record without its large buffers, and those buffers with their indexes in the record."""

    rest: Record
    large: list[tuple[int, memoryview]]


def split(record: Record, min_bytes: int) -> SplitRecord | None:
    """Cut the buffers of at least `min_bytes` out of `record`. Return None if it has none."""
    small = []
    large = []
    for index, buffer in enumerate(record.buffers):
        view = memoryview(buffer)
        if view.nbytes >= min_bytes:
            large.append((index, view.cast("B")))
        else:
            small.append(buffer)
    if not large:
        return None
    return SplitRecord(Record(record.header, small), large)


class SendQueue:
    """The records and pieces that wait to leave a link.

    Records leave in order, and take turns with the pieces of earlier records.
    """

    def __init__(self, settings: SocketSettings) -> None:
        self.queued_bytes = 0
        self._settings = settings
        self._entries: deque[tuple[int, Any]] = deque()
        """Pairs of a message kind and its content.

        The content of a SPLIT is a `SplitRecord` and whether it is ordered. For the other kinds it
        is an `Outbox` of consecutive records.
        """
        self._large_buffers: deque[memoryview] = deque()
        """The buffers whose SPLIT has left, and whose pieces are still to follow."""
        self._piece_offset = 0
        """Where the next piece begins in the first of `_large_buffers`."""
        self._sends_piece_next = False

    def put(self, record: Record, size: int, ordered: bool) -> None:
        """Queue a record of `size` bytes."""
        settings = self._settings
        entries = self._entries
        self.queued_bytes += size
        if size >= settings.split_bytes:
            split_record = split(record, settings.split_bytes)
            if split_record is not None:
                entries.append((frames.SPLIT, (split_record, ordered)))
                return
        kind = frames.DATA if ordered else frames.UNORDERED
        if not entries or entries[-1][0] != kind:
            entries.append((kind, Outbox(settings.batch_bytes, settings.limits)))
        _, outbox = entries[-1]
        outbox.put(record, size)

    def take_message(self) -> OutgoingMessage:
        """Remove and return the next message. There is one as long as `queued_bytes` is not 0."""
        entries = self._entries
        if self._large_buffers and (self._sends_piece_next or not entries):
            return self._take_piece()
        self._sends_piece_next = True
        kind, content = entries[0]
        if kind == frames.SPLIT:
            entries.popleft()
            return self._begin_split_record(*content)
        batch, size = content.take()
        if not len(content):
            entries.popleft()
        self.queued_bytes -= size
        return OutgoingMessage(frames.encode_batch(batch, kind), len(batch), size)

    def _begin_split_record(self, split_record: SplitRecord, ordered: bool) -> OutgoingMessage:
        """Return the SPLIT message, which holds a record without its large buffers.

        Those buffers are queued, and follow in pieces.
        """
        rest, large = split_record
        self._large_buffers.extend(view for _, view in large)
        size = len(rest.header) + sum(map(len, rest.buffers))
        self.queued_bytes -= size

        cuts = b"".join(_SPLIT_ENTRY.pack(index, len(view)) for index, view in large)
        cut_list = bytes([ordered]) + cuts
        # For the weights of a mixture of experts, the list can be too long for a header.
        if len(cut_list) <= self._settings.limits.header_bytes:
            list_record = Record(cut_list)
        else:
            list_record = Record(b"", [cut_list])
        return OutgoingMessage(frames.encode_batch([list_record, rest], frames.SPLIT), 1, size)

    def _take_piece(self) -> OutgoingMessage:
        """Return the PIECE message with the next bytes of the oldest large buffer."""
        buffer = self._large_buffers[0]
        piece = buffer[self._piece_offset : self._piece_offset + self._settings.piece_bytes]
        self._piece_offset += len(piece)
        if self._piece_offset == len(buffer):
            self._large_buffers.popleft()
            self._piece_offset = 0
        self.queued_bytes -= len(piece)
        self._sends_piece_next = False
        parts = frames.encode_batch([Record(b"", [piece])], frames.PIECE)
        return OutgoingMessage(parts, 0, len(piece))

    def clear(self) -> None:
        self._entries.clear()
        self._large_buffers.clear()
        self.queued_bytes = 0
        self._piece_offset = 0


class _IncompleteRecord:
    """A record that waits for its large buffers."""

    def __init__(
        self, rest: Record, cuts: list[tuple[int, int]], ordered: bool, writer: SegmentWriter | None
    ) -> None:
        self.record = rest
        self.missing = deque(cuts)
        """The index and the size of each buffer that has not arrived yet."""
        self.ordered = ordered
        self.writer = writer
        """Writes the buffers into shared memory. If None, they go into private memory."""


class Reassembler:
    """Rebuilds the records of one link whose large buffers arrive in pieces.

    Records that were sent as ordered are delivered in that order.
    """

    def __init__(self, limits: FrameLimits, reserve: ReserveSharedMemory | None = None) -> None:
        self._limits = limits
        self._reserve_shared_memory = reserve
        self._incomplete_records: deque[_IncompleteRecord] = deque()
        self._held_back_records: deque[Record | _IncompleteRecord] = deque()
        """The ordered records, from the first one that is incomplete."""
        self._buffer = memoryview(b"")
        """The large buffer whose pieces are arriving."""
        self._received_bytes = 0
        """How much of that buffer has arrived."""

    def accept(self, batch: RecordBatch) -> list[Record]:
        """Take a message, and return the records that can be delivered now. Raises `WireError`."""
        if batch.kind == frames.SPLIT:
            self._accept_split(batch.records)
        elif batch.kind == frames.PIECE:
            return self._accept_piece(batch.records)
        elif batch.kind == frames.UNORDERED or not self._held_back_records:
            return batch.records
        else:
            self._held_back_records.extend(batch.records)
        return []

    def _accept_split(self, records: list[Record]) -> None:
        """Begin a record whose large buffers follow in pieces."""
        if len(records) != 2:
            raise WireError("malformed split", f"{len(records)} records")
        list_record, rest = records
        # The list is either the header or the only buffer of the first record.
        expected_buffers = 0 if list_record.header else 1
        if len(list_record.buffers) != expected_buffers:
            raise WireError("malformed split", f"{len(records)} records")
        cut_list = list_record.header or bytes(list_record.buffers[0])
        cuts = self._decode_large_buffer_list(cut_list, len(rest.buffers))
        ordered = bool(cut_list[0])

        writer = None
        if self._reserve_shared_memory is not None:
            writer = self._reserve_shared_memory(rest.header, [size for _, size in cuts])
        record = Record(rest.header, list(rest.buffers))
        incomplete = _IncompleteRecord(record, cuts, ordered, writer)
        self._incomplete_records.append(incomplete)
        if ordered:
            self._held_back_records.append(incomplete)

    def _decode_large_buffer_list(
        self, cut_list: bytes, small_buffer_count: int
    ) -> list[tuple[int, int]]:
        """Return the index and the size of each large buffer that a SPLIT message announces.

        Raises `WireError` if the list is malformed, or a buffer is too large.
        """
        count, stray_bytes = divmod(len(cut_list) - 1, _SPLIT_ENTRY.size)
        if stray_bytes or not 0 < count <= self._limits.record_buffers:
            raise WireError("malformed split", f"{len(cut_list)} bytes")
        cuts = list(_SPLIT_ENTRY.iter_unpack(cut_list[1:]))
        indexes = [index for index, _ in cuts]
        if indexes != sorted(set(indexes)) or indexes[-1] >= small_buffer_count + len(cuts):
            raise WireError("malformed split", f"buffers {indexes[:9]}")
        max_bytes = self._limits.buffer_bytes
        for _, size in cuts:
            if not 0 < size <= max_bytes:
                raise WireError("oversized buffer", f"{size} bytes, at most {max_bytes}")
        return cuts

    def _accept_piece(self, records: list[Record]) -> list[Record]:
        """Add a piece to the oldest incomplete record. Return the records now ready to deliver."""
        if len(records) != 1 or len(records[0].buffers) != 1 or not self._incomplete_records:
            raise WireError("malformed piece", f"{len(records)} records")
        incomplete = self._incomplete_records[0]
        piece = records[0].buffers[0]
        index, size = incomplete.missing[0]
        start = self._received_bytes
        end = start + len(piece)
        if not start < end <= size:
            raise WireError("malformed piece", f"{len(piece)} bytes at {start} of {size}")

        if incomplete.writer is not None:
            self._write_piece_to_shared_memory(incomplete, incomplete.writer, piece, size)
        elif len(piece) == size:  # A buffer of one piece needs no copy.
            self._buffer = memoryview(piece)
        else:
            if start == 0:
                self._buffer = allocate(size)
            self._buffer[start:end] = piece
        self._received_bytes = end
        if end < size:
            return []

        # `_accept_split` has made `buffers` a list.
        incomplete.record.buffers.insert(index, self._buffer)  # type: ignore[attr-defined]
        incomplete.missing.popleft()
        self._buffer = memoryview(b"")
        self._received_bytes = 0
        if incomplete.missing:
            return []
        return self._take_deliverable_records(self._incomplete_records.popleft())

    def _write_piece_to_shared_memory(
        self, incomplete: _IncompleteRecord, writer: SegmentWriter, piece: Buffer, size: int
    ) -> None:
        """Write a piece of a buffer of `size` bytes to shared memory, or else to private memory."""
        start = self._received_bytes
        if start == 0:
            self._buffer = writer.begin_buffer(size)
        if writer.write(piece):
            return
        incomplete.writer = None
        private = allocate(size)
        private[:start] = self._buffer[:start]
        private[start : start + len(piece)] = piece
        self._buffer = private

    def _take_deliverable_records(self, completed: _IncompleteRecord) -> list[Record]:
        """Return a record that is now complete, and the later records that had to wait for it."""
        if not completed.ordered:
            return [completed.record]
        released = []
        while self._held_back_records:
            first = self._held_back_records[0]
            if not isinstance(first, _IncompleteRecord):
                released.append(first)
            elif first.missing:
                break
            else:
                released.append(first.record)
            self._held_back_records.popleft()
        return released
