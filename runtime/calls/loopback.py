"""Link a process to itself, since the call of a group may include the caller's own handlers.

Records take one turn of the loop, so a handler never starts inside the call that asks for it. The
handler gets buffers of its own: private mappings of shared memory, and copies of the rest.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from runtime.base import limits
from runtime.errors import MisuseError, WireError
from runtime.transport import shared_memory
from runtime.transport.base import Link, Record, TrafficClass
from runtime.transport.failures import report_failure
from runtime.wire.frames import check_record


class Loopback:
    """One end of the link from a process to itself. It implements `transport.base.Link`."""

    delivers_after_death = True

    def __init__(
        self,
        peer: str,
        loop: asyncio.AbstractEventLoop,
        on_record: Callable[[Link, Record], None],
        on_link_lost: Callable[[Link, str], None],
        other_end: Loopback | None = None,
    ) -> None:
        """Create the outbound end. It creates the inbound one, with itself as `other_end`."""
        self.peer = peer
        self.traffic_class = TrafficClass.RPC
        self.outbound = other_end is None
        self._loop = loop
        self._on_record = on_record
        self._on_link_lost = on_link_lost
        self._queue: deque[Record] = deque()
        self._other_end = other_end or Loopback(peer, loop, on_record, on_link_lost, self)

    def send(self, record: Record, ordered: bool = True) -> None:
        """Queue a private copy of `record`. It has the same size limits as on any other link."""
        try:
            check_record(record)
        except WireError as error:
            raise MisuseError(f"too large to be sent: {error}") from None
        header, buffers = record
        try:
            private_buffers = shared_memory.copy_privately(buffers) if buffers else []
        except MemoryError as error:
            raise MisuseError(f"too large to be sent: {limits.explain(error)}") from None
        if not self._queue:
            self._loop.call_soon(self._deliver_queued_records)
        self._queue.append(Record(header, private_buffers))

    def send_now(self, record: Record) -> bool:
        """Return False, because only the loop's thread can send on this link."""
        return False

    def count_queued_bytes(self) -> int:
        """Count the bytes in the buffers of the records that are not delivered yet."""
        return sum(sum(map(len, record.buffers)) for record in self._queue)

    def close(self) -> None:
        """Drop the queued records. The link stays usable."""
        self._queue.clear()

    def _deliver_queued_records(self) -> None:
        """Pass the queued records to the receiver, as having arrived at the other end."""
        records = self._queue
        self._queue = deque()
        try:
            for record in records:
                self._on_record(self._other_end, record)
        except Exception as error:  # noqa: BLE001 - the calls on the link fail, but it stays usable
            reason = report_failure(self.peer, self, error)
            for end in (self, self._other_end):
                end.close()
                self._on_link_lost(end, reason)
