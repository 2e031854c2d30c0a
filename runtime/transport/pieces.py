"""Large buffers over ZeroMQ: cut out of their record, sent in pieces behind it, put together again.

A record with large buffers leaves as SPLIT: what was cut out, and what is left. Its buffers follow in pieces, each a message, and
messages with other records go between them: these wait for one piece, not for gigabytes. An ordered record that is not whole yet
holds the ordered ones behind it.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from runtime.errors import WireError
from runtime.transport.memory import allocate
from runtime.transport.outbox import Outbox
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SegmentWriter
from runtime.wire import frames
from runtime.wire.frames import Buffer, FrameLimits, Record, RecordBatch

_CUT = struct.Struct("<IQ")  # which buffer of the record, its size

Reserve = Callable[[bytes, list[int]], SegmentWriter | None]
"""Given a record's header and the sizes of its large buffers, returns shared memory for them."""


class OutgoingMessage(NamedTuple):
    """What leaves a link in one go: the parts, how many records and bytes they are."""

    parts: list[Buffer]
    records: int
    size: int


class SplitRecord(NamedTuple):
    """A record without its large buffers; those, by place."""

    rest: Record
    large: list[tuple[int, memoryview]]


def split(record: Record, least_bytes: int) -> SplitRecord | None:
    """Cut out the buffers of `least_bytes` and more; None when there are none."""
    views = [memoryview(buffer) for buffer in record.buffers]
    large = [(at, view.cast("B")) for at, view in enumerate(views) if view.nbytes >= least_bytes]
    if not large:
        return None
    small = [b for b, view in zip(record.buffers, views, strict=True) if view.nbytes < least_bytes]
    return SplitRecord(Record(record.header, small), large)


class Departures:
    """What waits to leave a link. Records leave in order, and take turns with pieces of those before them."""

    def __init__(self, settings: SocketSettings) -> None:
        self.queued = 0
        """Bytes."""
        self._settings = settings
        self._records: deque[tuple[int, Any]] = deque()
        """By kind of message: split records, and outboxes with others."""
        self._views: deque[memoryview] = deque()
        self._offset = 0
        self._piece_next = False

    def put(self, record: Record, size: int, ordered: bool) -> None:
        settings, records = self._settings, self._records
        self.queued += size
        item = split(record, settings.split_bytes) if size >= settings.split_bytes else None
        if item is not None:
            records.append((frames.SPLIT, (item, ordered)))
            return
        kind = frames.DATA if ordered else frames.LOOSE
        if not records or records[-1][0] != kind:
            records.append((kind, Outbox(settings.batch_bytes, settings.limits)))
        records[-1][1].put(record, size)

    def message(self) -> OutgoingMessage:
        """The next one, as it leaves; there is one while something is `queued`."""
        records = self._records
        if self._views and (self._piece_next or not records):
            return self._piece()
        self._piece_next = True
        kind, what = records[0]
        if kind == frames.SPLIT:
            records.popleft()
            return self._split(*what)
        batch, size = what.take()
        if not len(what):
            records.popleft()
        self.queued -= size
        return OutgoingMessage(frames.encode_batch(batch, kind), len(batch), size)

    def _split(self, item: SplitRecord, ordered: bool) -> OutgoingMessage:
        self._views.extend(view for _, view in item.large)
        text = bytes([ordered]) + b"".join(_CUT.pack(at, len(view)) for at, view in item.large)
        size = len(item.rest.header) + sum(map(len, item.rest.buffers))
        self.queued -= size
        # The list of a mixture of experts can be too long for a header.
        fits = len(text) <= self._settings.limits.header_bytes
        cuts = Record(text) if fits else Record(b"", [text])
        return OutgoingMessage(frames.encode_batch([cuts, item.rest], frames.SPLIT), 1, size)

    def _piece(self) -> OutgoingMessage:
        view = self._views[0]
        piece = view[self._offset : self._offset + self._settings.piece_bytes]
        self._offset += len(piece)
        if self._offset == len(view):
            self._views.popleft()
            self._offset = 0
        self.queued -= len(piece)
        self._piece_next = False
        return OutgoingMessage(
            frames.encode_batch([Record(b"", [piece])], frames.PIECE), 0, len(piece)
        )

    def clear(self) -> None:
        self._records.clear()
        self._views.clear()
        self.queued = self._offset = 0


class _Incomplete:
    """A record that waits for its large buffers. `cuts`: their places and sizes."""

    def __init__(
        self, rest: Record, cuts: list[tuple[int, int]], ordered: bool, block: SegmentWriter | None
    ) -> None:
        self.record = rest
        self.cuts = deque(cuts)
        self.ordered = ordered
        self.block = block
        """The shared memory that takes the buffers, if there is any."""


class Arrivals:
    """What comes in by a link whose records have come in parts."""

    def __init__(self, limits: FrameLimits, reserve: Reserve | None = None) -> None:
        self._limits = limits
        self._reserve = reserve
        self._incomplete: deque[_Incomplete] = deque()
        self._held: deque[Record | _Incomplete] = deque()
        """Ordered records, from the first that is not whole."""
        self._view = memoryview(b"")
        """Of the buffer that comes in now, and how much of it has."""
        self._got = 0

    def take(self, batch: RecordBatch) -> list[Record]:
        """A message came in: the records that may be delivered now. Raises `WireError`."""
        if batch.kind == frames.SPLIT:
            self._split(batch.records)
        elif batch.kind == frames.PIECE:
            return self._piece(batch.records)
        elif batch.kind == frames.LOOSE or not self._held:
            return batch.records
        else:
            self._held.extend(batch.records)
        return []

    def _split(self, records: list[Record]) -> None:
        if len(records) != 2 or len(records[0].buffers) != (0 if records[0].header else 1):
            raise WireError("malformed split", f"{len(records)} records")
        listed, rest = records
        text = listed.header or bytes(listed.buffers[0])
        size, odd = divmod(len(text) - 1, _CUT.size)
        if odd or not 0 < size <= self._limits.record_buffers:
            raise WireError("malformed split", f"{len(text)} bytes")
        cuts = list(_CUT.iter_unpack(text[1:]))
        places = [at for at, _ in cuts]
        if places != sorted(set(places)) or places[-1] >= len(rest.buffers) + len(cuts):
            raise WireError("malformed split", f"buffers {places[:9]}")
        most = self._limits.buffer_bytes
        if wrong := [size for _, size in cuts if not 0 < size <= most]:
            raise WireError("oversized buffer", f"{wrong[0]} bytes, at most {most}")
        block = None
        if self._reserve is not None:
            block = self._reserve(rest.header, [size for _, size in cuts])
        item = _Incomplete(Record(rest.header, list(rest.buffers)), cuts, bool(text[0]), block)
        self._incomplete.append(item)
        if item.ordered:
            self._held.append(item)

    def _piece(self, records: list[Record]) -> list[Record]:
        if len(records) != 1 or len(records[0].buffers) != 1 or not self._incomplete:
            raise WireError("malformed piece", f"{len(records)} records")
        item, (data,) = self._incomplete[0], records[0].buffers
        at, size = item.cuts[0]
        end = self._got + len(data)
        if not self._got < end <= size:
            raise WireError("malformed piece", f"{len(data)} bytes at {self._got} of {size}")
        if item.block is not None:
            self._write_shared(item, item.block, data, size)
        elif len(data) == size:  # a buffer of one piece is where it should be
            self._view = memoryview(data)
        else:
            if not self._got:
                self._view = allocate(size)
            self._view[self._got : end] = data
        self._got = end
        if end < size:
            return []
        item.record.buffers.insert(at, self._view)  # type: ignore[attr-defined]  # a list of ours
        item.cuts.popleft()
        self._view, self._got = memoryview(b""), 0
        return [] if item.cuts else self._whole(self._incomplete.popleft())

    def _write_shared(
        self, item: _Incomplete, block: SegmentWriter, data: Buffer, size: int
    ) -> None:
        """Write a piece of a buffer of `size` bytes into `block`, or else into private memory."""
        if not self._got:
            self._view = block.begin_buffer(size)
        if block.write(data):
            return
        item.block = None
        private = allocate(size)
        private[: self._got] = self._view[: self._got]
        private[self._got : self._got + len(data)] = data
        self._view = private

    def _whole(self, item: _Incomplete) -> list[Record]:
        if not item.ordered:
            return [item.record]
        found, held = [], self._held
        while held and not (isinstance(held[0], _Incomplete) and held[0].cuts):
            first = held.popleft()
            found.append(first.record if isinstance(first, _Incomplete) else first)
        return found
