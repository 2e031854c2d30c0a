"""`Connection`: the way from one replica to the queue of one replica after it."""

from __future__ import annotations

import math
import pickle
import threading
import time
from typing import Any

from runtime.dataflow.packets import StopSignal
from runtime.dataflow.queues import Aborted, QueueDescriptor
from runtime.errors import Closed, Timeout

_BATCH_BYTES = 1 << 20
_ROOM_S = 0.02
"""How long the sender itself waits for room in a queue."""


class Connection:
    """Gathers packets into batches, and puts these into the `queue` of one replica, in order.

    A batch for which the queue has no room waits on a thread of its own, and the next one grows
    behind it. So the sender can go on serving other replicas. A subclass may override `put`; the
    other methods are the router's, which holds the lock of `changed` when it calls them.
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
        """The packets and stop signals that it was given."""
        self.delivered = 0
        """Those of them that have reached the queue."""
        self.is_full = False
        self.blocked_since = math.inf
        """When the batch that waits for room began to."""

        self._packets: list[Any] = []
        self._bytes = 0
        self._stop_signal: StopSignal | None = None
        self._error: BaseException | None = None

    def put(self, entry: Any, timeout: float | None) -> None:
        """Put a batch or a stop signal into the queue. After `Timeout` it is tried again."""
        self.queue.put(entry, timeout)

    def add(self, packet: Any, size: int) -> None:
        """Add a packet to the batch, which leaves if that fills it."""
        self._packets.append(packet)
        self._bytes += size
        self.added += 1
        if self.added - self.delivered >= self._batch_size or self._bytes >= _BATCH_BYTES:
            self.is_full = True
            self.offer()

    def end(self, sender: str) -> None:
        """Let a stop signal follow the last packet."""
        self._stop_signal = StopSignal(sender, self.input_index)
        self.added += 1

    def offer(self) -> None:
        """Hand over what has gathered, unless an earlier batch still waits for room."""
        if self._error is not None:
            raise self._error
        if self._packets and self.blocked_since == math.inf:
            batch = (self.input_index, pickle.dumps(self._packets, 5))
            self._hand_over(batch, len(self._packets))
            self._packets = []
            self._bytes = 0
        if self._stop_signal is not None and self.blocked_since == math.inf:
            self._hand_over(self._stop_signal, 1)
            self._stop_signal = None

    def _hand_over(self, entry: Any, count: int) -> None:
        if self._try_to_put(entry, _ROOM_S):
            self.delivered += count
            self.is_full = False
            return
        self.blocked_since = time.monotonic()
        name = f"to {self.queue.queue_id}"
        threading.Thread(target=self._insist, args=(entry, count), name=name, daemon=True).start()

    def _insist(self, entry: Any, count: int) -> None:
        """Put the entry however long that takes, and wake the sender."""
        failure = None
        try:
            while not self._try_to_put(entry, self.queue.longest_wait):
                pass
        except BaseException as error:  # noqa: BLE001 - `offer` raises it in the sender
            failure = error
        with self._changed:
            self._error = failure
            if failure is None:
                self.delivered += count
                self.is_full = self._bytes >= _BATCH_BYTES
                self.blocked_since = math.inf
            self._changed.notify_all()

    def _try_to_put(self, entry: Any, timeout: float | None) -> bool:
        if self._aborted.is_set():
            raise Aborted
        try:
            self.put(entry, timeout)
        except Timeout:
            return False
        except Closed:
            pass  # Its reader has had all, and only a restarted sender has more.
        return True
