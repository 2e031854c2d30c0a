"""What an operator or service knows of its place, as `self.ctx`; and its calls to services."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from runtime import gpu
from runtime.dataflow.graph import Node
from runtime.dataflow.packets import Packet, pack, unpack
from runtime.dataflow.queues import Aborted, QueueDescriptor
from runtime.dataflow.router import Edge, Router
from runtime.errors import MisuseError, Timeout, nearest
from runtime.given import seconds
from runtime.peer.threads import ThreadRunner

_ASYNC_CALLS = 64


class NoService(MisuseError):
    """A mistake in the program, which no error policy passes over."""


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


class ServiceCall(NamedTuple):
    """What an interceptor gets. `caller`: the operator's name."""

    service: str
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    timeout: float | None
    caller: str


Interceptor = Callable[[ServiceCall, Callable[[ServiceCall], Any]], Any]


class Wiring(NamedTuple):
    """What all replicas of a node are told. `services`: by name, what takes a method's name and packed arguments there."""

    node: Node
    queues: Sequence[QueueDescriptor]
    producers: int
    edges: Sequence[Edge]
    reports: QueueDescriptor
    services: dict[str, Callable[[str, Any], Future[Any]]]
    interceptors: Sequence[Interceptor]


class ServiceContext:
    """`name`, `parallel_index`, `parallelism`, `restart_count`, `logger`."""

    _callback_failed: Callable[[tuple[Any, ...] | None, Exception], None]
    """Set by its task."""

    def __init__(self, wiring: Wiring, parallel_index: int = 0, restart_count: int = 0) -> None:
        self.wiring, self.parallel_index, self.restart_count = wiring, parallel_index, restart_count
        self.name, self.parallelism = wiring.node.name, wiring.node.parallelism
        self.logger = logging.getLogger(f"dataflow.{self.name}")
        self.input_qd, self.aborted = wiring.queues[parallel_index], threading.Event()
        self.current = _Current()
        self._threads = ThreadRunner("service calls", threads=_ASYNC_CALLS)
        self._room = threading.Semaphore(_ASYNC_CALLS)
        self._open: set[Future[None]] = set()
        """One for each asynchronous call, until its callbacks have run, too."""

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
        proceed: Callable[[ServiceCall], Any] = self._call
        for interceptor in reversed(self.wiring.interceptors):
            proceed = partial(_intercepted, interceptor, proceed)
        timeout = seconds("timeout", timeout)
        return proceed(ServiceCall(name, method, args, kwargs, timeout, self.name))

    def call_service_async(self, name: str, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """The same, as a `concurrent.futures.Future`. It waits while 64 calls of this replica are open."""
        self._service(name)  # an unknown one is raised here, not by the future
        route, packet, over = self.current.route, self.current.packet, Future[None]()
        future = _Answer(partial(self._callback_failed, packet))
        args, kwargs = unpack(pack((args, kwargs)))  # as they are now

        def answered(_: object) -> None:
            self._room.release()
            if not future.cancelled() and future.exception():  # nobody may ever ask for it
                self.logger.warning("%s: %s has failed: %r", self.name, name, future.exception())

        def run() -> None:
            self.current.route, self.current.packet = route, packet
            try:
                with suppress(Aborted):
                    settle(future, partial(self.call_service, name, *args, **kwargs))
            finally:
                self._open.discard(over)
                over.set_result(None)

        self._room.acquire()
        self._open.add(over)
        future.add_done_callback(answered)
        self._threads.submit(gpu.bind_to_current(run))
        return future

    def wait_for_calls(self) -> None:
        """Until those of `call_service_async` are over, with their callbacks."""
        while self._open:
            wait(self._open.copy())

    def _service(self, name: str) -> Callable[[str, Any], Future[Any]]:
        if name not in (services := self.wiring.services):
            others = f"{nearest(name, services)}; it has: {', '.join(services) or 'none'}"
            raise NoService(f"{self.name} has no service {name!r}{others}")
        return services[name]

    def _call(self, call: ServiceCall) -> Any:
        future = self._service(call.service)(call.method, pack((call.args, call.kwargs)))
        if not wait([future], call.timeout).done and future.cancel():
            raise Timeout(
                f"{call.service}.{call.method}() has not answered within {call.timeout:g} s, the wait for its turn or its restart included",
                call.timeout or 0.0,
            )
        return unpack(future.result())


class TaskContext(ServiceContext):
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


def _intercepted(
    interceptor: Interceptor, proceed: Callable[[ServiceCall], Any], call: ServiceCall
) -> Any:
    return interceptor(call, proceed)


def settle(future: Future[Any], work: Callable[[], Any]) -> None:
    """Give the future what `work` returns or raises. An asyncio future can carry neither `SystemExit` nor `StopIteration`."""
    if future.set_running_or_notify_cancel():
        try:
            result = work()
        except BaseException as error:  # noqa: BLE001 - it is the answer
            is_plain = isinstance(error, Exception) and not isinstance(error, StopIteration)
            future.set_exception(error if is_plain else RuntimeError(f"it has raised {error!r}"))
        else:
            future.set_result(result)
