"""Carries batches of packets from one replica to the queue of one downstream replica.

A full queue holds up only its own replica: a batch that does not fit waits on a thread of its own.
After a second, items without a key go to other replicas, and those with a key wait.
"""

from __future__ import annotations

import math
import pickle
import threading
import time
from typing import Any

from runtime.base import waits
from runtime.base.concurrency.threads import start_daemon
from runtime.base.wait_records import OpenWait
from runtime.dataflow.packets import PICKLE_PROTOCOL, StopSignal
from runtime.dataflow.queues import Aborted, QueueDescriptor
from runtime.errors import Closed, Timeout

_FULL_BATCH_BYTES = 1 << 20
"""A batch of this size is full, however few packets it has."""
_FIRST_PUT_TIMEOUT_S = 0.02
"""How long the sender itself waits for room in a queue, before a thread takes over."""


class Connection:
    """Gathers packets into batches, and puts these into the `queue` of one replica, in order.

    A batch for which the queue has no room waits on a thread of its own, and the next one grows
    behind it. So the sender can go on serving other replicas. A subclass may override `put`. The
    other methods are for the router, which holds the lock of `changed` when it calls them.
    """

    def __init__(
        self,
        queue: QueueDescriptor,
        input_index: int,
        batch_size: int,
        aborted: threading.Event,
        changed: threading.Condition,
    ) -> None:
        self.queue = queue
        self.input_index = input_index
        self._batch_size = batch_size
        self._aborted = aborted
        self._changed = changed

        self.added = 0
        """How many packets and stop signals this connection was given."""
        self.delivered = 0
        """How many of them have reached the queue."""
        self.is_full = False
        self.blocked_since = math.inf
        """The time since which a batch waits for room, or infinity if none does."""

        self._packets: list[Any] = []
        self._bytes = 0
        self._stop_signal: StopSignal | None = None
        self._error: BaseException | None = None
        self._blocked_thread = 0
        """The `threading.get_ident()` of the thread on which a batch waits for room, or 0."""

    def put(self, entry: Any, timeout: float | None) -> None:
        """Put a batch or a stop signal into the queue. After `Timeout` it is tried again."""
        self.queue.put(entry, timeout)

    def add(self, packet: Any, size: int) -> None:
        """Add a packet to the batch, and send the batch if it is full now."""
        self._packets.append(packet)
        self._bytes += size
        self.added += 1
        if self.added - self.delivered >= self._batch_size or self._bytes >= _FULL_BATCH_BYTES:
            self.is_full = True
            self.offer()

    def end(self, sender: str) -> None:
        """Queue a stop signal behind the last packet."""
        self._stop_signal = StopSignal(sender, self.input_index)
        self.added += 1

    def offer(self) -> None:
        """Send the packets that have gathered, unless an earlier batch still waits for room."""
        if self._error is not None:
            raise self._error
        if self._packets and self.blocked_since == math.inf:
            batch = (self.input_index, pickle.dumps(self._packets, PICKLE_PROTOCOL))
            self._send(batch, len(self._packets))
            self._packets = []
            self._bytes = 0
        if self._stop_signal is not None and self.blocked_since == math.inf:
            self._send(self._stop_signal, 1)
            self._stop_signal = None

    def list_awaited(self) -> list[OpenWait]:
        """Describe the wait of the batch for which there is no room. Any thread may ask."""
        return waits.list_awaited_in_background(self._blocked_thread)

    def _send(self, entry: Any, packet_count: int) -> None:
        """Put `entry` into the queue, or leave it to a thread if the queue is full."""
        if self._try_to_put(entry, _FIRST_PUT_TIMEOUT_S):
            self.delivered += packet_count
            self.is_full = False
            return
        self.blocked_since = time.monotonic()
        start_daemon(f"to {self.queue.queue_id}", self._put_until_accepted, entry, packet_count)

    def _put_until_accepted(self, entry: Any, packet_count: int) -> None:
        """Put `entry` into the queue however long that takes, and then wake the sender."""
        failure = None
        self._blocked_thread = threading.get_ident()
        try:
            with waits.in_background():
                while not self._try_to_put(entry, self.queue.longest_wait):
                    pass
        except BaseException as error:  # noqa: BLE001 - `offer` raises it in the sender
            failure = error
        with self._changed:
            self._blocked_thread = 0
            self._error = failure
            if failure is None:
                self.delivered += packet_count
                self.is_full = self._bytes >= _FULL_BATCH_BYTES
                self.blocked_since = math.inf
            self._changed.notify_all()

    def _try_to_put(self, entry: Any, timeout: float | None) -> bool:
        """Put `entry` into the queue. Return False if that is still full after `timeout`."""
        if self._aborted.is_set():
            raise Aborted
        try:
            self.put(entry, timeout)
        except Timeout:
            return False
        except Closed:
            # Drop the entry, since nobody reads the queue any more. That happens when a restarted
            # sender repeats packets for a reader that has finished, or when the pipeline is being
            # torn down.
            pass
        return True
