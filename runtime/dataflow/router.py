"""`Router`: takes one replica's packets to the replicas of the operators after it, in batches."""

from __future__ import annotations

import itertools
import pickle
import threading
from collections.abc import Sequence
from typing import Any, NamedTuple

from runtime.dataflow.packets import STRATEGIES, StopSignal, key_hash, pack, plain_key
from runtime.dataflow.queues import QueueDescriptor
from runtime.errors import MisuseError

_BATCH_BYTES = 1 << 20


class Edge(NamedTuple):
    """To one input of an operator: the queues of its replicas, and the most packets in a batch."""

    queues: Sequence[QueueDescriptor]
    input_index: int = 0
    batch: int = 1


class Router:
    """Each edge gets every packet. Sending waits while a queue is full. Any thread may use it."""

    def __init__(
        self, name: str, edges: Sequence[Edge], aborted: threading.Event, first_turn: int = 0
    ) -> None:
        self._name, self._aborted, self._lock = name, aborted, threading.Lock()
        self._edges = [(edge, [list[Any]() for _ in edge.queues]) for edge in edges]
        self._turn, self._bytes = itertools.count(first_turn), 0
        self.sent, self._has_ended = 0, False

    def send(self, payload: Any, key: Any = None, strategy: str | None = None) -> None:
        if strategy is not None and strategy not in STRATEGIES:
            raise MisuseError(
                f"partition_strategy={strategy!r}: allowed are {', '.join(STRATEGIES)}"
            )
        number = key_hash(key) if strategy == "hash" else next(self._turn)
        packet = (packed := pack(payload)), None if key is None else pack(plain_key(key)), strategy
        with self._lock:
            if self._has_ended:
                raise MisuseError(
                    f"{self._name} sends an item after its end; wait for your threads in close()"
                )
            self.sent += 1
            self._bytes += len(packed) if isinstance(packed, bytes | str) else 0
            is_full = self._bytes >= _BATCH_BYTES
            for edge, batches in self._edges:
                chosen = batches if strategy == "broadcast" else (batches[number % len(batches)],)
                for batch in chosen:
                    batch.append(packet)
                    is_full = is_full or len(batch) >= edge.batch
        if is_full:
            self.flush()

    def flush(self) -> None:
        """Returns when all that was sent is in the queues."""
        with self._lock:
            self._bytes = 0
            for edge, batches in self._edges:
                for queue, batch in zip(edge.queues, batches, strict=True):
                    if batch:
                        queue.deliver((edge.input_index, pickle.dumps(batch, 5)), self._aborted)
                        batch.clear()

    def send_stop_signal(self) -> None:
        self._has_ended = True
        self.flush()
        for edge, _ in self._edges:
            for queue in edge.queues:
                queue.deliver(StopSignal(self._name, edge.input_index), self._aborted)
