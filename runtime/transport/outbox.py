"""Queues the records that wait to leave on one link, and cuts them into batches.

The first record in a pass of the loop leaves at once, and the others together at its end. Always
batching would make a lone call wait for one more pass. Never batching would cost a system call and
a message for each record.
"""

from __future__ import annotations

from collections import deque

from runtime.wire.frames import LIMITS, FrameLimits, Record


class Outbox:
    """A queue of records that is emptied in batches which the other side will accept.

    A batch has at most `batch_bytes`, unless its only record is larger.
    """

    def __init__(self, batch_bytes: int, limits: FrameLimits = LIMITS) -> None:
        self.queued_bytes = 0
        self._records: deque[Record] = deque()
        self._sizes: deque[int] = deque()
        self._buffer_count = 0
        self._batch_bytes = batch_bytes
        self._limits = limits

    def __len__(self) -> int:
        return len(self._records)

    def put(self, record: Record, size: int) -> None:
        """Queue a record of `size` bytes."""
        self._records.append(record)
        self._sizes.append(size)
        self._buffer_count += len(record.buffers)
        self.queued_bytes += size

    def take(self) -> tuple[list[Record], int]:
        """Remove the next batch, of at least one record, and return it with its size in bytes."""
        limits = self._limits
        records = self._records

        # Fast path: usually all queued records fit into one batch.
        all_fit = self.queued_bytes <= self._batch_bytes and self._buffer_count <= limits.buffers
        if all_fit and len(records) <= limits.records:
            batch = list(records)
            size = self.queued_bytes
            self.clear()
            return batch, size

        batch = []
        size = 0
        buffer_count = 0
        while records and len(batch) < limits.records:
            buffer_count += len(records[0].buffers)
            overflows = size + self._sizes[0] > self._batch_bytes or buffer_count > limits.buffers
            if batch and overflows:
                break
            self._buffer_count -= len(records[0].buffers)
            batch.append(records.popleft())
            size += self._sizes.popleft()
        self.queued_bytes -= size
        return batch, size

    def clear(self) -> None:
        self._records.clear()
        self._sizes.clear()
        self._buffer_count = 0
        self.queued_bytes = 0
