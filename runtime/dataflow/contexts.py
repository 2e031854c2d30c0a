"""Give each operator and service its `self.ctx`, which names it and lets it call services."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from runtime.calls.unread import count_event
from runtime.dataflow.nodes import GraphNode
from runtime.dataflow.packets import Packet, StopSignal
from runtime.dataflow.queues import QueueDescriptor
from runtime.dataflow.router import Edge, Router
from runtime.dataflow.service_calls import (
    AnswerFuture,
    Interceptor,
    ProxyManager,
    ServiceHandle,
    ServiceManager,
)
from runtime.dataflow.service_calls import ServiceCall as ServiceCall  # For pickles of version 0.1.
from runtime.errors import MisuseError


class _CurrentItem(threading.local):
    """The item that this thread is processing."""

    route: tuple[Any, str | None] = (None, None)
    """The partition key and the partition strategy with which the item's results are sent on."""
    packet: tuple[Any, ...] | None = None
    """The fields of the item's `Packet`, with the payload still packed."""


class _ServiceCallFuture(AnswerFuture):
    """A future that passes the errors of its callbacks on, and notes when its own error is read."""

    def __init__(
        self, on_callback_error: Callable[[Exception], None], on_error_read: Callable[[], None]
    ) -> None:
        super().__init__()
        self.on_callback_error = on_callback_error
        self.number = count_event()
        self._on_error_read = on_error_read

    def result(self, timeout: float | None = None) -> Any:
        try:
            return super().result(timeout)
        except Exception:
            self._on_error_read()
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        if error is not None:
            self._on_error_read()
        return error

    def peek_error(self) -> BaseException | None:
        """Return the error of a future that is done, without counting that as reading it."""
        return None if self.cancelled() else super().exception()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        def run_callback(future: Future[Any]) -> None:
            try:
                fn(future)
            except Exception as error:  # noqa: BLE001 - the error policy decides
                self.on_callback_error(error)

        super().add_done_callback(run_callback)


class Wiring(NamedTuple):
    """How a node is connected to the rest of its pipeline. All of its replicas get the same."""

    node: GraphNode
    queues: Sequence[QueueDescriptor]
    """The input queue of each replica."""
    producers: int
    """How many stop signals a replica waits for: one for each upstream replica and input."""
    edges: Sequence[Edge]
    """The downstream inputs that get the node's results."""
    reports: QueueDescriptor
    """The queue from which the dispatcher reads the reports of all tasks."""
    services: Mapping[str, ServiceHandle]
    interceptors: Sequence[Interceptor]
    service_manager_class: type[ServiceManager] = ServiceManager
    upstream_workers: Sequence[tuple[StopSignal, str]] = ()
    """The stop signal and the worker's name of each upstream replica that has a process."""


def format_replica_name(node_name: str, replica: int) -> str:
    """Return the name that a replica gives in its stop signals."""
    return f"{node_name}-{replica}"


class BaseRuntimeContext:
    """The part of `self.ctx` that operators and services have in common.

    It has `name`, `parallel_index`, `parallelism`, `restart_count` and `logger`. Calls to services
    go through its `proxy` and its `service_manager`.
    """

    _on_callback_error: Callable[[tuple[Any, ...] | None, Exception], None]
    """Applies the error policy to a callback that has raised. The task sets it."""

    def __init__(self, wiring: Wiring, parallel_index: int = 0, restart_count: int = 0) -> None:
        self.wiring = wiring
        self.parallel_index = parallel_index
        self.restart_count = restart_count
        self._last_failures: dict[str, _ServiceCallFuture] = {}
        """For each service, the latest of the asynchronous calls that have failed."""
        self._errors_read_at: dict[str, int] = {}
        self.name = wiring.node.name
        self.parallelism = wiring.node.parallelism
        self.logger = logging.getLogger(f"dataflow.{self.name}")
        self.input_qd = wiring.queues[parallel_index]
        self.aborted = threading.Event()
        self.current = _CurrentItem()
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
        """Call a method of the service `name`, and return its result or raise its error.

        Raises `Timeout` after `timeout` seconds, which include the time in the service's queue.
        """
        return self.proxy.call_sync(name, *args, method=method, timeout=timeout, **kwargs)

    def call_service_async(self, name: str, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Start a call as `call_service` does, and return a `concurrent.futures.Future`.

        `wait_for_calls()` waits for all async service calls and their callbacks.
        `call_service_async` blocks while the replica has 64 calls in flight. `on_error` applies to
        errors that are unread when the operator ends.

        A replica's calls reach a service in order, except with an interceptor, a custom service
        manager, or synchronous calls from a callback. An async call's time in the service's queue
        does not count towards `timeout` while the service answers other calls.
        """
        route = self.current.route
        packet = self.current.packet

        def restore_current_item() -> None:
            # Callbacks run on another thread. Restore the current item there, so that what they
            # send keeps this item's key.
            self.current.route = route
            self.current.packet = packet

        on_callback_error = partial(self._on_callback_error, packet)
        answer = _ServiceCallFuture(on_callback_error, partial(self._note_error_read, name))
        answer.add_done_callback(lambda _: self._record_failure(name, answer))
        self.proxy.begin(answer, name, (args, kwargs), restore_current_item)
        return answer

    def wait_for_calls(self) -> None:
        """Wait until all calls of `call_service_async` have ended and their callbacks have run."""
        self.proxy.wait_for_calls()

    def report_unread_errors(self) -> None:
        """Apply the error policy to the errors of `call_service_async` that nobody has read."""
        for service, answer in self._last_failures.copy().items():
            error = answer.peek_error()
            # An error that was read excuses the earlier calls, as in a batch that is left early.
            is_excused = answer.number < self._errors_read_at.get(service, 0)
            if isinstance(error, Exception) and not is_excused:
                answer.on_callback_error(error)

    def _note_error_read(self, service: str) -> None:
        self._errors_read_at[service] = count_event()

    def _record_failure(self, service: str, answer: _ServiceCallFuture) -> None:
        """Keep and log the error of an asynchronous service call, since it may never be read."""
        error = answer.peek_error()
        if error is None:
            return
        self.logger.warning("%s: %s has failed: %r", self.name, service, error)
        last_failure = self._last_failures.get(service)
        if last_failure is None or last_failure.number < answer.number:
            self._last_failures[service] = answer


class ServiceContext(BaseRuntimeContext):
    """A service's `self.ctx`."""


class TaskContext(BaseRuntimeContext):
    """An operator's `self.ctx`.

    A `TaskContext` has `name`, `parallel_index`, `parallelism`, `restart_count`, `logger`, and the
    `key` of the current item.
    """

    def __init__(self, wiring: Wiring, parallel_index: int = 0, restart_count: int = 0) -> None:
        super().__init__(wiring, parallel_index, restart_count)
        replica_name = format_replica_name(self.name, parallel_index)
        self.router = Router(replica_name, wiring.edges, self.aborted, first_turn=parallel_index)

    @property
    def key(self) -> Any:
        """Return the key of the current item."""
        key, _ = self.current.route
        return key

    def send_packet(self, packet: Packet) -> None:
        """Send an item downstream, besides what `execute` returns. `close` may send too.

        A packet without a key gets the key of the current item.
        """
        if not isinstance(packet, Packet):
            raise MisuseError(f"send_packet takes Packet(item), not {type(packet).__name__}")
        if packet.partition_key is None:
            key, strategy = self.current.route
        else:
            key = packet.partition_key
            strategy = "hash"
        self.router.send(packet.payload, key, packet.partition_strategy or strategy)
