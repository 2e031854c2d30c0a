"""A replica's calls to services: `ProxyManager` begins them, `ServiceManager` gets their answers."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

from runtime.base import gpu
from runtime.base.checks import check_seconds
from runtime.base.threads import ThreadRunner
from runtime.dataflow.packets import pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.errors import MisuseError, Timeout, suggest_name

_ASYNC_CALLS = 64


class NoService(MisuseError):
    """A mistake in the program, which no error policy passes over."""


class ServiceCall(NamedTuple):
    """What an interceptor gets. `caller`: the operator's name."""

    service: str
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    timeout: float | None
    caller: str


Interceptor = Callable[[ServiceCall, Callable[[ServiceCall], Any]], Any]

Request = tuple[str, Any]
"""The id of a call, and its packed arguments."""


class Service(Protocol):
    """A service's task in this process, or the `ActorWrapper` of one in another."""

    def submit(self, method: str, arguments: Request) -> Future[Any]:
        """Begin a call, whose result comes packed."""

    def measure_wait(self, call_id: str) -> float:
        """Return the seconds since the call got its turn or, before that, since the last answer."""


class ServiceManager:
    """Sends one replica's requests to services, and waits for the answer to each.

    A subclass may override `call`, for metrics or injected faults: see `service_manager_class`.
    """

    def __init__(self, caller: str, services: Mapping[str, Service]) -> None:
        self.caller = caller
        self._services = services

    def get_service(self, name: str) -> Service:
        """Raise `NoService` for an unknown name. A service cannot call itself."""
        if name not in self._services or name == self.caller:
            known = [other for other in self._services if other != self.caller]
            hint = f"{suggest_name(name, known)}; it has: {', '.join(known) or 'none'}"
            raise NoService(f"{self.caller} has no service {name!r}{hint}")
        return self._services[name]

    def call(self, call: ServiceCall, *, patient: bool = False) -> Any:
        """Return the answer. A `patient` call waits for its turn as long as others are answered."""
        service = self.get_service(call.service)
        call_id = os.urandom(8).hex()
        answer = service.submit(call.method, (call_id, pack((call.args, call.kwargs))))

        timeout = math.inf if call.timeout is None else call.timeout
        left = call.timeout
        while not wait([answer], left).done:
            left = timeout - service.measure_wait(call_id) if patient else 0
            if left <= 0 and answer.cancel():
                detail = "" if patient else ", the wait for its turn or its restart included"
                words = f"{call.service}.{call.method}() has not answered within {timeout:g} s"
                raise Timeout(words + detail, timeout)
        return unpack(answer.result())


class ProxyManager:
    """Takes one replica's calls through the interceptors, and runs the asynchronous ones."""

    def __init__(self, manager: ServiceManager, interceptors: Sequence[Interceptor]) -> None:
        self.service_manager = manager
        self._interceptors = interceptors
        self._threads = ThreadRunner("service calls", threads=_ASYNC_CALLS)
        self._room = threading.Semaphore(_ASYNC_CALLS)
        self._open: set[Future[None]] = set()
        """One for each asynchronous call, until its callbacks have run, too."""

    def call_sync(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a service as `call_service` does."""
        return self._call(False, name, *args, **kwargs)

    def call_async(self, name: str, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Begin a call as `call_service_async` does, but with no item at hand in its callbacks."""
        answer = Future[Any]()
        self.begin(answer, name, (args, kwargs), prepare=lambda: None)
        return answer

    def begin(
        self,
        answer: Future[Any],
        name: str,
        arguments: tuple[tuple[Any, ...], dict[str, Any]],
        prepare: Callable[[], None],
    ) -> None:
        """Settle `answer` on a thread, which calls `prepare` first. Wait while too many are open."""
        self.service_manager.get_service(name)  # An unknown one is raised here, not by the future.
        args, kwargs = unpack(pack(arguments))  # The caller may change them from now on.
        over = Future[None]()

        def run() -> None:
            prepare()
            try:
                with suppress(Aborted):
                    settle(answer, partial(self._call, True, name, *args, **kwargs))
            finally:
                self._open.discard(over)
                over.set_result(None)

        self._room.acquire()
        self._open.add(over)
        answer.add_done_callback(lambda _: self._room.release())
        self._threads.submit(gpu.bind_to_current(run))

    def wait_for_calls(self) -> None:
        """Wait until the asynchronous calls are over, with their callbacks."""
        while self._open:
            wait(self._open.copy())

    def close(self) -> None:
        self._threads.stop()

    def _call(
        self,
        patient: bool,
        name: str,
        /,
        *args: Any,
        method: str = "process",
        timeout: float | None = 10,
        **kwargs: Any,
    ) -> Any:
        proceed: Callable[[ServiceCall], Any] = partial(self.service_manager.call, patient=patient)
        for interceptor in reversed(self._interceptors):
            proceed = partial(_intercept, interceptor, proceed)
        timeout = check_seconds("timeout", timeout)
        caller = self.service_manager.caller
        return proceed(ServiceCall(name, method, args, kwargs, timeout, caller))


def _intercept(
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
