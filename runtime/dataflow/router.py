"""`Router`: takes one replica's packets to the replicas of the operators after it, in batches."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from runtime.dataflow.connection import Connection
from runtime.dataflow.packets import STRATEGIES, key_hash, pack, plain_key
from runtime.dataflow.queues import Aborted, QueueDescriptor
from runtime.errors import MisuseError

_TURN_S = 1.0
"""How long a replica with a full queue is waited for, before others take its turns."""
_LOOK_S = 0.1


class Edge(NamedTuple):
    """To one input of an operator: the queues of its replicas, and the most packets in a batch."""

    queues: Sequence[QueueDescriptor]
    input_index: int = 0
    batch: int = 1
    connection_class: type[Connection] = Connection


class Router:
    """Each edge gets every packet. Sending waits while there is no room. Any thread may use it."""

    def __init__(
        self, name: str, edges: Sequence[Edge], aborted: threading.Event, first_turn: int = 0
    ) -> None:
        self._name = name
        self._aborted = aborted
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._edges = [self._connect(edge) for edge in edges]
        self.connections = list(itertools.chain(*self._edges))
        self._marks = dict.fromkeys(self.connections, 0)
        self._turn = itertools.count(first_turn)
        self._spare_turn = itertools.count(first_turn)
        self._has_ended = False
        self.sent = 0

    def _connect(self, edge: Edge) -> list[Connection]:
        return [
            edge.connection_class(queue, edge.input_index, edge.batch, self._aborted, self._changed)
            for queue in edge.queues
        ]

    def send(self, payload: Any, key: Any = None, strategy: str | None = None) -> None:
        """Send an item. Without a strategy it goes by turns, but not to a replica that is stuck."""
        if strategy is not None and strategy not in STRATEGIES:
            raise MisuseError(
                f"partition_strategy={strategy!r}: allowed are {', '.join(STRATEGIES)}"
            )
        number = key_hash(key) if strategy == "hash" else next(self._turn)
        packed = pack(payload)
        packed_key = None if key is None else pack(plain_key(key))
        packet = packed, packed_key, strategy
        size = len(packed) if isinstance(packed, (bytes, str)) else 0

        with self._lock:
            if self._has_ended:
                raise self._too_late()
            for replicas in self._edges:
                chosen = (
                    replicas if strategy == "broadcast" else (replicas[number % len(replicas)],)
                )
                for connection in chosen:
                    if connection.is_full:
                        spares = replicas if strategy is None else ()
                        self._wait_for_room(connection, spares).add(packet, size)
                    else:
                        connection.add(packet, size)
            self.sent += 1

    def offer(self) -> None:
        """Hand over what has gathered, without waiting for queues that are full."""
        with self._lock:
            self._offer()

    def flush(self) -> None:
        """Return when all that was sent is in the queues."""
        with self._lock:
            self._flush()

    def mark(self) -> Callable[[], bool]:
        """Return a test of whether all that was sent since the last mark is in the queues."""
        with self._lock:
            ends = {
                connection: connection.added
                for connection, marked in self._marks.items()
                if connection.added > marked
            }
            self._marks.update(ends)
        return lambda: all(connection.delivered >= end for connection, end in ends.items())

    def send_stop_signal(self) -> None:
        with self._lock:
            if not self._has_ended:
                self._has_ended = True
                for connection in self.connections:
                    connection.end(self._name)
            self._flush()

    def _offer(self) -> None:
        for connection in self.connections:
            connection.offer()

    def _flush(self) -> None:
        self._offer()
        while any(connection.delivered < connection.added for connection in self.connections):
            self._wait_for_change()

    def _wait_for_room(self, due: Connection, spares: Sequence[Connection]) -> Connection:
        """Return the connection whose turn it is or, once that is stuck, a spare one with room."""
        due.offer()
        while due.is_full:
            if time.monotonic() - due.blocked_since >= _TURN_S:
                free = [spare for spare in spares if not spare.is_full]
                if free:
                    return free[next(self._spare_turn) % len(free)]
            self._wait_for_change()
            if self._has_ended:
                raise self._too_late()
        return due

    def _wait_for_change(self) -> None:
        self._changed.wait(_LOOK_S)
        if self._aborted.is_set():
            raise Aborted
        self._offer()

    def _too_late(self) -> MisuseError:
        return MisuseError(
            f"{self._name} sends an item after its end; wait for your threads in close()"
        )
