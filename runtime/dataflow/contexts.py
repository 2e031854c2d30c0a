"""What an operator or service knows of its place, as `self.ctx`; and its calls to services."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from runtime.dataflow.graph import GraphNode
from runtime.dataflow.packets import Packet
from runtime.dataflow.queues import QueueDescriptor
from runtime.dataflow.router import Edge, Router
from runtime.dataflow.service_calls import Interceptor, ProxyManager, Service, ServiceManager
from runtime.errors import MisuseError


class _Current(threading.local):
    """Of this thread's item: the key and the strategy with which its results are sent on, and the fields of its packet."""

    route: tuple[Any, str | None] = None, None
    packet: tuple[Any, ...] | None = None


class _Answer(Future[Any]):
    """`failed` gets what a callback raises, which a plain future would only log."""

    def __init__(self, failed: Callable[[Exception], None]) -> None:
        super().__init__()
        self._failed = failed

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        def guarded(future: Future[Any]) -> None:
            try:
                fn(future)
            except Exception as error:  # noqa: BLE001 - the error policy decides
                self._failed(error)

        super().add_done_callback(guarded)


class Wiring(NamedTuple):
    """What all replicas of a node are told."""

    node: GraphNode
    queues: Sequence[QueueDescriptor]
    producers: int
    edges: Sequence[Edge]
    reports: QueueDescriptor
    services: Mapping[str, Service]
    interceptors: Sequence[Interceptor]
    service_manager_class: type[ServiceManager] = ServiceManager


class BaseRuntimeContext:
    """What operators and services have: `name`, `parallel_index`, `parallelism`, `restart_count`,
    `logger`, and the `proxy` and `service_manager` that their calls go through."""

    _callback_failed: Callable[[tuple[Any, ...] | None, Exception], None]
    """Set by its task."""

    def __init__(self, wiring: Wiring, parallel_index: int = 0, restart_count: int = 0) -> None:
        self.wiring, self.parallel_index, self.restart_count = wiring, parallel_index, restart_count
        self.name, self.parallelism = wiring.node.name, wiring.node.parallelism
        self.logger = logging.getLogger(f"dataflow.{self.name}")
        self.input_qd, self.aborted = wiring.queues[parallel_index], threading.Event()
        self.current = _Current()
        self.service_manager = wiring.service_manager_class(self.name, wiring.services)
        self.proxy = ProxyManager(self.service_manager, wiring.interceptors)

    def call_service(
        self,
        name: str,
        /,
        *args: Any,
        method: str = "process",
        timeout: float | None = 10,
        **kwargs: Any,
    ) -> Any:
        """Raises what the service raises, and `Timeout` after so many seconds, the wait for its turn included."""
        return self.proxy.call_sync(name, *args, method=method, timeout=timeout, **kwargs)

    def call_service_async(self, name: str, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Begin the same call, and return a `concurrent.futures.Future`. Its wait for a turn does
        not count towards `timeout` while the service answers others. This waits while 64 calls of
        the replica are open."""
        route = self.current.route
        packet = self.current.packet

        def take_up_item() -> None:
            self.current.route = route
            self.current.packet = packet

        answer = _Answer(partial(self._callback_failed, packet))
        answer.add_done_callback(partial(self._log_failure, name))
        self.proxy.begin(answer, name, (args, kwargs), take_up_item)
        return answer

    def wait_for_calls(self) -> None:
        """Until those of `call_service_async` are over, with their callbacks."""
        self.proxy.wait_for_calls()

    def _log_failure(self, service: str, answer: Future[Any]) -> None:
        """Log the error of a call, since nobody may ever ask for it."""
        if not answer.cancelled() and answer.exception():
            self.logger.warning("%s: %s has failed: %r", self.name, service, answer.exception())


class ServiceContext(BaseRuntimeContext):
    """A service's `self.ctx`."""


class TaskContext(BaseRuntimeContext):
    """An operator's `self.ctx`: `name`, `parallel_index`, `parallelism`, `restart_count`, `logger`, and the `key` of the item."""

    def __init__(self, wiring: Wiring, parallel_index: int = 0, restart_count: int = 0) -> None:
        super().__init__(wiring, parallel_index, restart_count)
        replica = f"{self.name}-{parallel_index}"
        self.router = Router(replica, wiring.edges, self.aborted, first_turn=parallel_index)

    @property
    def key(self) -> Any:
        """Of the item at hand."""
        return self.current.route[0]

    def send_packet(self, packet: Packet) -> None:
        """Send an item on, beside what `execute` returns; also in `close`. Without a key of its own it has that of the item at hand."""
        if not isinstance(packet, Packet):
            raise MisuseError(f"send_packet takes Packet(item), not {type(packet).__name__}")
        own = packet.partition_key
        key, strategy = self.current.route if own is None else (own, "hash")
        self.router.send(packet.payload, key, packet.partition_strategy or strategy)
