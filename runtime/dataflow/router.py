"""Routes the packets of one replica to the replicas of the downstream operators."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from runtime.base import waits
from runtime.base.wait_records import OpenWait
from runtime.calls import context
from runtime.dataflow import failing_replicas
from runtime.dataflow.connection import Connection
from runtime.dataflow.packets import STRATEGIES, hash_key, normalize_key, pack
from runtime.dataflow.queues import Aborted, QueueDescriptor, name_other_end
from runtime.errors import MisuseError

_SKIP_FULL_REPLICA_AFTER_S = 1.0
"""How long a sender waits for a replica with a full queue, before it sends to other replicas."""
_TRY_FAILING_REPLICA_AFTER_S = 30.0
"""How long an item waits before even a failing replica gets it, which may have recovered."""
_FLAG_CHECK_INTERVAL_S = 1.0
"""How long a sender remembers whether a replica is failing."""
_ABORT_CHECK_INTERVAL_S = 0.1
"""How long a blocked sender waits before it checks whether the pipeline has ended."""


class Edge(NamedTuple):
    """The connection of an operator's output to one input of a downstream operator."""

    queues: Sequence[QueueDescriptor]
    """The queue of each of the operator's replicas."""
    input_index: int = 0
    batch: int = 1
    """The most packets in one batch."""
    connection_class: type[Connection] = Connection
    workers: Sequence[str] = ()
    """The name of the worker that reads each queue, if the replicas have processes."""


class Router:
    """Sends each packet along every edge, to the replicas that its strategy chooses.

    Sending blocks while a queue is full. Any thread may use a router.
    """

    def __init__(
        self, name: str, edges: Sequence[Edge], aborted: threading.Event, first_turn: int = 0
    ) -> None:
        self._name = name
        self._aborted = aborted
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._connections_by_edge = [self._make_connections(edge) for edge in edges]
        self.connections = list(itertools.chain(*self._connections_by_edge))
        self._reader_by_connection: dict[Connection, str] = {}
        for edge, connections in zip(edges, self._connections_by_edge, strict=True):
            self._reader_by_connection.update(zip(connections, edge.workers, strict=False))
        self._added_at_last_mark = dict.fromkeys(self.connections, 0)
        self._flags: dict[Connection, tuple[bool, float]] = {}
        """Whether the replica of a connection was failing, and until when that is believed."""
        self._round_robin_counter = itertools.count(first_turn)
        self._spare_round_robin_counter = itertools.count(first_turn)
        self._has_ended = False
        self.sent = 0
        """How many items were sent."""

    def _make_connections(self, edge: Edge) -> list[Connection]:
        return [
            edge.connection_class(queue, edge.input_index, edge.batch, self._aborted, self._changed)
            for queue in edge.queues
        ]

    def send(self, payload: Any, key: Any = None, strategy: str | None = None) -> None:
        """Send an item. Without a strategy replicas take turns, except stuck or restarting ones."""
        if strategy is not None and strategy not in STRATEGIES:
            raise MisuseError(
                f"partition_strategy={strategy!r}: choose from {', '.join(STRATEGIES)}"
            )
        position = hash_key(key) if strategy == "hash" else next(self._round_robin_counter)
        packed = pack(payload)
        packed_key = None if key is None else pack(normalize_key(key))
        packet = (packed, packed_key, strategy)
        size = len(packed) if isinstance(packed, (bytes, str)) else 0

        with self._lock:
            if self._has_ended:
                raise self._make_ended_error()
            for replicas in self._connections_by_edge:
                chosen: Sequence[Connection] = replicas
                if strategy != "broadcast":
                    chosen = (replicas[position % len(replicas)],)
                if strategy is None and len(replicas) > 1 and self._is_restarting(chosen[0]):
                    running = [each for each in replicas if not self._is_restarting(each)] or chosen
                    chosen = (running[next(self._spare_round_robin_counter) % len(running)],)
                for connection in chosen:
                    if connection.is_full:
                        # Only an item without a strategy may go to another replica.
                        spares = replicas if strategy is None else ()
                        self._wait_for_room(connection, spares).add(packet, size)
                    else:
                        connection.add(packet, size)
            self.sent += 1

    def offer(self) -> None:
        """Send the packets that have gathered, without waiting for queues that are full."""
        with self._lock:
            self._send_gathered_packets()

    def flush(self) -> None:
        """Wait until every packet that was sent is in its queue."""
        with self._lock:
            self._flush()

    def mark(self) -> Callable[[], bool]:
        """Return a function that tells whether the packets since the last mark are delivered."""
        with self._lock:
            ends = {
                connection: connection.added
                for connection, marked in self._added_at_last_mark.items()
                if connection.added > marked
            }
            self._added_at_last_mark.update(ends)

        def is_delivered() -> bool:
            return all(connection.delivered >= end for connection, end in ends.items())

        return is_delivered

    def send_stop_signal(self) -> None:
        """End all edges, and wait until their packets and stop signals are in the queues."""
        with self._lock:
            if not self._has_ended:
                self._has_ended = True
                for connection in self.connections:
                    connection.end(self._name)
            self._flush()

    def _send_gathered_packets(self) -> None:
        for connection in self.connections:
            connection.offer()

    def _flush(self) -> None:
        self._send_gathered_packets()
        with waits.Wait(partial(self._list_awaited, self.connections)):
            while any(connection.delivered < connection.added for connection in self.connections):
                self._wait_for_delivery_progress()

    def _list_awaited(self, connections: Sequence[Connection]) -> list[OpenWait]:
        """Describe the waits of the batches for which there is no room. Any thread may ask."""
        awaited = []
        for connection in connections:
            reader = self._reader_by_connection.get(connection)
            awaited += name_other_end(connection.list_awaited(), [reader] if reader else [])
        return awaited

    def _wait_for_room(self, preferred: Connection, spares: Sequence[Connection]) -> Connection:
        """Wait for room in the connection `preferred`, and return it.

        If it stays full for `_SKIP_FULL_REPLICA_AFTER_S`, return one of `spares` that has room
        and is not failing.
        """
        preferred.offer()
        trial_at = time.monotonic() + _TRY_FAILING_REPLICA_AFTER_S
        with waits.Wait(partial(self._list_awaited, [preferred])):
            while preferred.is_full:
                if time.monotonic() - preferred.blocked_since >= _SKIP_FULL_REPLICA_AFTER_S:
                    free = [spare for spare in spares if not spare.is_full]
                    free = [spare for spare in free if not self._is_restarting(spare)]
                    if time.monotonic() < trial_at:
                        free = [spare for spare in free if not self._is_failing(spare)]
                    if free:
                        return free[next(self._spare_round_robin_counter) % len(free)]
                self._wait_for_delivery_progress()
                if self._has_ended:
                    raise self._make_ended_error()
        return preferred

    def _is_restarting(self, connection: Connection) -> bool:
        reader = self._reader_by_connection.get(connection)
        return reader is not None and context.get_current().endpoint.balancer.is_restarting(reader)

    def _is_failing(self, connection: Connection) -> bool:
        is_failing, valid_until = self._flags.get(connection, (False, 0.0))
        if time.monotonic() >= valid_until:
            is_failing = failing_replicas.is_flagged(connection.queue)
            self._flags[connection] = (is_failing, time.monotonic() + _FLAG_CHECK_INTERVAL_S)
        return is_failing

    def _wait_for_delivery_progress(self) -> None:
        self._changed.wait(_ABORT_CHECK_INTERVAL_S)
        if self._aborted.is_set():
            raise Aborted
        self._send_gathered_packets()

    def _make_ended_error(self) -> MisuseError:
        return MisuseError(
            f"{self._name} has sent an item after it was closed: join your threads in close()"
        )
