"""Makes a replica's calls to services.

`ProxyManager` takes a call through the interceptors. `ServiceManager` then sends it to its
service, and waits for the answer.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime.base import gpu, waits
from runtime.base.checks import check_seconds
from runtime.base.concurrency.threads import ThreadRunner
from runtime.base.pickles import pickle_by_public_name
from runtime.base.wait_records import OpenWait
from runtime.dataflow.call_order import CallOrder, send_in_order
from runtime.dataflow.packets import pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.errors import MisuseError, Timeout, suggest_name

if TYPE_CHECKING:
    from runtime.dataflow.remote import ActorWrapper
    from runtime.dataflow.service_task import BaseServiceTask

_MAX_ASYNC_CALLS = 64
"""How many asynchronous calls one replica may have open."""


class NoService(MisuseError):
    """A call names a service that is unknown or closed. This fails the task despite `on_error`."""


@pickle_by_public_name
class ServiceCall(NamedTuple):
    """One call of a service, as an interceptor gets it. `caller` is the operator's name."""

    service: str
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    timeout: float | None
    caller: str


Interceptor = Callable[[ServiceCall, Callable[[ServiceCall], Any]], Any]

ServiceRequest = tuple[str, Any]
"""The id of a call, and its packed arguments."""

type ServiceHandle = BaseServiceTask | ActorWrapper
"""A service's task in this process, or the `ActorWrapper` of one in another."""


class ServiceManager:
    """Sends one replica's requests to services, and waits for the answer to each.

    A subclass may override `call`, for metrics or injected faults: see `service_manager_class`.
    """

    def __init__(self, caller: str, services: Mapping[str, ServiceHandle]) -> None:
        self.caller = caller
        self._services = services

    def get_service(self, name: str) -> ServiceHandle:
        """Return the service `name`. Raises `NoService` if it is unknown or the caller."""
        if name not in self._services or name == self.caller:
            known = [other for other in self._services if other != self.caller]
            hint = f"{suggest_name(name, known)}; it has: {', '.join(known) or 'none'}"
            raise NoService(f"{self.caller} has no service {name!r}{hint}")
        return self._services[name]

    def call(self, call: ServiceCall, *, patient: bool = False) -> Any:
        """Send `call` to its service, and return the answer.

        The timeout of a `patient` call does not run while it waits for its turn and other calls
        are answered.
        """
        service = self.get_service(call.service)
        call_id = os.urandom(8).hex()
        request = (call_id, pack((call.args, call.kwargs)))
        with send_in_order(call.service):
            answer = service.submit(call.method, request)

        timeout = math.inf if call.timeout is None else call.timeout
        remaining_s = call.timeout
        while not wait([answer], remaining_s).done:
            remaining_s = 0
            if patient:
                remaining_s = timeout - service.measure_wait(call_id)
            if remaining_s <= 0 and answer.cancel():
                text = f"{call.service}.{call.method}() has not answered within {timeout:g} s"
                if not patient:
                    text += ", including the time in the service's queue and any restart"
                raise Timeout(f"{text}. To wait longer, give the call a timeout=", timeout)
        return unpack(answer.result())


class AnswerFuture(Future[Any]):
    """The answer to an asynchronous call of a service, which a thread makes in the background."""

    calling_thread = 0
    """The `threading.get_ident()` of that thread, once it has begun."""

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the answer, and return it or raise its error."""
        with waits.Wait(self._list_awaited):
            return super().result(timeout)

    def _list_awaited(self) -> list[OpenWait]:
        return [] if self.done() else waits.list_awaited_in_background(self.calling_thread)


class ProxyManager:
    """Takes one replica's calls through the interceptors, and runs the asynchronous ones."""

    def __init__(self, manager: ServiceManager, interceptors: Sequence[Interceptor]) -> None:
        self.service_manager = manager
        self._interceptors = interceptors
        may_be_held = bool(interceptors) or type(manager) is not ServiceManager
        self._order = CallOrder(may_be_held)
        self._threads = ThreadRunner("service calls", threads=_MAX_ASYNC_CALLS)
        self._free_slots = threading.Semaphore(_MAX_ASYNC_CALLS)
        self._open_calls: dict[Future[None], AnswerFuture] = {}
        """The answer of each asynchronous call, by a future that is done after its callbacks."""

    def call_sync(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a service as `call_service` does."""
        self._order.wait_until_sent(name)
        return self._call(False, name, *args, **kwargs)

    def call_async(self, name: str, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Begin a call as `call_service_async` does, but with no current item in callbacks."""
        answer = AnswerFuture()
        self.begin(answer, name, (args, kwargs), prepare=lambda: None)
        return answer

    def begin(
        self,
        answer: AnswerFuture,
        name: str,
        arguments: tuple[tuple[Any, ...], dict[str, Any]],
        prepare: Callable[[], None],
    ) -> None:
        """Make a call on a thread, which runs `prepare` first, and give `answer` its outcome.

        This method blocks while too many calls are open.
        """
        # Raise for an unknown service here, and not later through the future.
        self.service_manager.get_service(name)
        # Copy the arguments, so that the caller may change them at once.
        args, kwargs = unpack(pack(arguments))
        finished = Future[None]()

        def call() -> Any:
            try:
                return self._call(True, name, *args, **kwargs)
            finally:
                # Let the later calls go now. This call may have failed before it was sent, and its
                # callbacks may take long.
                turn.end()

        def run() -> None:
            prepare()
            answer.calling_thread = threading.get_ident()
            try:
                with suppress(Aborted), waits.in_background(), turn.begin():
                    settle_future(answer, call)
            finally:
                del self._open_calls[finished]
                finished.set_result(None)

        with waits.Wait(self._list_awaited):
            self._free_slots.acquire()
        self._open_calls[finished] = answer
        answer.add_done_callback(lambda _: self._free_slots.release())
        turn = self._order.add_turn(name)
        try:
            self._threads.submit(gpu.bind_to_current(run))
        except BaseException:
            turn.end()
            raise

    def wait_for_calls(self) -> None:
        """Wait until the asynchronous calls are over, with their callbacks."""
        with waits.Wait(self._list_awaited):
            while self._open_calls:
                wait(self._open_calls.copy())

    def close(self) -> None:
        """End the threads of the asynchronous calls."""
        self._threads.stop()
        self._order.close()

    def _list_awaited(self) -> list[OpenWait]:
        """Describe what the asynchronous calls wait for. Any thread may ask."""
        awaited = []
        for answer in self._open_calls.copy().values():
            awaited += waits.list_awaited_in_background(answer.calling_thread)
        return awaited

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
        """Take a call through the interceptors to the service manager, and return the answer."""
        proceed: Callable[[ServiceCall], Any] = partial(self.service_manager.call, patient=patient)
        for interceptor in reversed(self._interceptors):
            proceed = partial(_call_interceptor, interceptor, proceed)
        timeout = check_seconds("timeout", timeout)
        caller = self.service_manager.caller
        return proceed(ServiceCall(name, method, args, kwargs, timeout, caller))


def _call_interceptor(
    interceptor: Interceptor, proceed: Callable[[ServiceCall], Any], call: ServiceCall
) -> Any:
    return interceptor(call, proceed)


def settle_future(future: Future[Any], work: Callable[[], Any]) -> None:
    """Run `work`, unless `future` is cancelled, and give `future` its result or its error."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = work()
    except BaseException as error:  # noqa: BLE001 - it is the answer
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            future.set_exception(error)
        else:
            # Replace the error, since it may be passed on to an asyncio future. Such a future
            # refuses `StopIteration`, and a `SystemExit` from it would stop the loop of the task
            # that awaits it.
            future.set_exception(RuntimeError(f"the service has raised {error!r}"))
    else:
        future.set_result(result)
