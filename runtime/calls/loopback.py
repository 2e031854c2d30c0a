"""The link from a process to itself: a group's call reaches the caller's own handlers, too.

Records go round by way of the loop, so that a handler never starts inside the call that asks for it,
and the handler gets buffers of its own: private mappings of shared memory, and copies of the rest.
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
    """One end."""

    delivers_after_death = True

    def __init__(
        self,
        peer: str,
        loop: asyncio.AbstractEventLoop,
        received: Callable[[Link, Record], None],
        lost: Callable[[Link, str], None],
        other: Loopback | None = None,
    ) -> None:
        """The outbound end; the receiver is given the inbound one, made here."""
        self.peer, self.traffic_class, self.outbound = peer, TrafficClass.RPC, other is None
        self._loop = loop
        self._received = received
        self._lost = lost
        self._queue: deque[Record] = deque()
        self._other = other or Loopback(peer, loop, received, lost, self)

    def send(self, record: Record, ordered: bool = True) -> None:
        try:
            check_record(record)
        except WireError as error:
            raise MisuseError(f"too large to be sent: {error}") from None
        header, buffers = record
        try:
            own = shared_memory.copy_privately(buffers) if buffers else []
        except MemoryError as error:
            raise MisuseError(f"too large to be sent: {limits.explain(error)}") from None
        if not self._queue:
            self._loop.call_soon(self._deliver)
        self._queue.append(Record(header, own))

    def send_now(self, record: Record) -> bool:
        return False

    def count_queued_bytes(self) -> int:
        return sum(len(buffer) for record in self._queue for buffer in record.buffers)

    def close(self) -> None:
        self._queue.clear()

    def _deliver(self) -> None:
        queue, self._queue = self._queue, deque()
        try:
            for record in queue:
                self._received(self._other, record)
        except Exception as error:  # noqa: BLE001 - the calls on the link fail, but it stays usable
            reason = report_failure(self.peer, self, error)
            for end in (self, self._other):
                end.close()
                self._lost(end, reason)
