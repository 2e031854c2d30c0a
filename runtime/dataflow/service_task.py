"""Runs one service, and serves the calls to it.

The dispatcher sends a service three orders: `OPEN`, `DRAIN` and a stop signal. They are
acknowledged only at the very end, so a service that is restarted gets them again.

A service limits its own calls, and not through `calls/serving/execution.py`. On threads it has no
endpoint, and a call that has timed out must give up its turn while it still runs.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import signal
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any

from runtime.base import gpu
from runtime.base.concurrency import futures
from runtime.base.concurrency.threads import ThreadRunner
from runtime.calls.loops.user_loop import UserLoop
from runtime.dataflow.contexts import ServiceContext
from runtime.dataflow.packets import pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.dataflow.service_calls import NoService, ServiceRequest, settle_future
from runtime.dataflow.tasks import ReplicaTask
from runtime.errors import NotExposedError, suggest_name
from runtime.worker.hosted_object import list_public_methods

OPEN = "open"
"""The message by which the dispatcher asks a service to construct and open its object."""
DRAIN = "drain"
"""The message that asks a service to finish its asynchronous calls, before any service closes."""

_SPARE_THREADS = 32
"""Threads beyond `concurrency`, since a call that has timed out may keep its thread."""
_SIGTERM_EXIT_CODE = 128 + signal.SIGTERM


class BaseServiceTask(ReplicaTask):
    """The task of a service. Async methods run on a loop of its own, and sync ones on threads.

    With a process of its own and one call at a time, sync methods run on the main thread, the only
    one where `signal.alarm` works. Other threads stand in while a call that timed out holds it.
    """

    def __init__(self, ctx: ServiceContext) -> None:
        super().__init__(ctx)
        self._may_open = threading.Event()
        self._is_serving = threading.Event()
        self._is_closed = False

        self._loop = UserLoop()
        self._ready = asyncio.Event()
        self._arrival_order = asyncio.Lock()
        self._concurrency_slots = asyncio.Semaphore(self._node.concurrency)
        self._turn_began_at: dict[str, float] = {}
        self._last_answer_at = -math.inf

        self._threads = ThreadRunner(ctx.name, threads=self._node.concurrency + _SPARE_THREADS)
        self._uses_main_thread = False
        self._main_thread_work = SimpleQueue[Callable[[], None] | None]()
        self._main_thread_call: Future[Any] | None = None

    def submit(self, method: str, arguments: ServiceRequest) -> Future[Any]:
        """Begin a call. Cancelling the future frees its turn, even if a sync method still runs."""
        if self._is_closed:
            raise NoService(
                f"the service {self.ctx.name} is closed already: "
                "register it before the services that call it in their close()"
            )
        # Open at the first call, even without the dispatcher's `OPEN`. An earlier service may be
        # calling this one from its own `open`.
        self._may_open.set()
        return futures.submit(self._serve_call(method, arguments), self._loop)

    def measure_wait(self, call_id: str) -> float:
        """Return the seconds for which the call has been running.

        For a call that has not started, return the seconds since the service last answered any
        call.
        """
        return time.monotonic() - self._turn_began_at.get(call_id, self._last_answer_at)

    def stop(self) -> None:
        """End the service after the current call."""
        super().stop()
        self._may_open.set()
        self._is_serving.set()
        self._main_thread_work.put(None)

    # -- lifecycle ----------------------------------------------------------------------------

    def _open(self) -> None:
        """Wait for the dispatcher's `OPEN` or a first call. Then construct and open the service."""
        self._start_helper_thread(self._handle_control_messages)
        self._may_open.wait()
        if self.ctx.aborted.is_set():
            raise Aborted
        with self._loop.adopt_thread():  # The constructor and `open` may start tasks.
            super()._open()

    def _process(self) -> None:
        """Start serving calls, run those that need this thread, and finally close the service."""
        self._uses_main_thread = futures.is_main_thread() and self._node.concurrency == 1
        self._select_gpu_on_loop_thread()
        self._loop.post(self._ready.set)
        self._is_serving.set()

        while True:
            work = self._main_thread_work.get()
            if work is None:
                break
            work()
            # Free the call's arguments now, since the next call may not come for a long time.
            del work
        if self.ctx.aborted.is_set():
            raise Aborted
        self._close()

    def _handle_control_messages(self) -> None:
        """Handle the dispatcher's `OPEN` and `DRAIN` messages, until it sends the stop signal."""
        while True:
            order, acknowledge = self.ctx.input_qd.lease(self.ctx.aborted)
            self._late_acks.append(acknowledge)
            if order == OPEN:
                self._may_open.set()
                self._is_serving.wait()
                continue
            self.ctx.wait_for_calls()
            if order != DRAIN:
                break
            self._report("drained")

        # If a call still occupies the main thread, close the service from this thread. A call that
        # has timed out may never return.
        if self._is_main_thread_busy():
            self._close()
            self._finish()
        self._main_thread_work.put(None)

    def _call_hook(self, name: str) -> None:
        result = super()._call_hook(name)
        if inspect.iscoroutine(result):
            self._select_gpu_on_loop_thread()
            futures.run(_await_converting_exit_to_error(result), self._loop)

    def _select_gpu_on_loop_thread(self) -> None:
        """Select on the event loop's thread the GPU that the service's constructor has selected."""
        select_gpu: Callable[[], None] = gpu.bind_to_current(lambda: None)
        self._loop.post(select_gpu)

    def _close(self) -> None:
        try:
            with self._loop.adopt_thread():
                super()._close()
        finally:
            self._is_closed = True

    def _release(self) -> None:
        super()._release()
        # Stop the loop before the threads, since a call that the loop begins would start a new
        # thread.
        self._loop.shut_down()
        self._threads.stop()

    # -- calls --------------------------------------------------------------------------------

    async def _serve_call(self, method: str, request: ServiceRequest) -> Any:
        """Run one call when the service is open, and return its packed result."""
        # The lock keeps the calls in order. Without it, a call that arrives just as the service
        # opens would overtake those that are still waking up from this wait.
        async with self._arrival_order:
            await self._ready.wait()
        self._items_in += 1
        try:
            call_id, arguments = request
            function = self._find_method(method)
            args, kwargs = unpack(arguments)
            packed = await self._run_within_concurrency_limit(
                call_id, partial(function, *args, **kwargs)
            )
        except BaseException:
            self._error_count += 1
            raise
        self._items_out += 1
        return packed

    def _find_method(self, method: str) -> Callable[..., Any]:
        """Return the method of the service, or raise `NotExposedError` with those that it has."""
        # The service may be a function, which then stands for its own `process`.
        default = self.operator if method == "process" else None
        function: Callable[..., Any] | None = getattr(self.operator, method, default)
        if callable(function):
            return function
        known = _list_methods(self.operator)
        raise NotExposedError(
            f"the service {self.ctx.name} has no method {method!r}{suggest_name(method, known)}; "
            f"method= can be: {', '.join(known) or 'none'}"
        )

    async def _run_within_concurrency_limit(self, call_id: str, work: Callable[[], Any]) -> Any:
        """Wait until fewer than `concurrency` calls run, run `work`, and pack its result."""
        async with self._concurrency_slots:
            self._turn_began_at[call_id] = time.monotonic()
            try:
                # Call an async function here on the loop. If a thread made the coroutine and the
                # call ended meanwhile, nobody would ever await it.
                if inspect.iscoroutinefunction(work):
                    result = work()
                else:
                    result = await asyncio.wrap_future(self._begin_on_thread(work))
                if inspect.iscoroutine(result):
                    result = await _await_converting_exit_to_error(result)
                packed = pack(result)
            # Count an error as an answer too. A cancelled call does not count, and does not get
            # here.
            except Exception:
                self._last_answer_at = time.monotonic()
                raise
            else:
                self._last_answer_at = time.monotonic()
                return packed
            finally:
                self._turn_began_at.pop(call_id, None)

    def _begin_on_thread(self, work: Callable[[], Any]) -> Future[Any]:
        """Start `work` on the main thread if that is allowed and free, or else on another one."""
        future = Future[Any]()
        # Make the service's event loop the current loop of the method's thread only if calls run
        # one at a time, since the loop supports only one such thread at once.
        if self._node.concurrency == 1:
            work = partial(self._run_with_service_loop, work)
        if self._uses_main_thread and not self._is_main_thread_busy():
            self._main_thread_call = future
            work = partial(self._run_on_main_thread, work)
            self._main_thread_work.put(partial(settle_future, future, work))
        else:
            self._threads.submit(gpu.bind_to_current(partial(settle_future, future, work)))
        return future

    def _run_with_service_loop(self, work: Callable[[], Any]) -> Any:
        """Run `work` so that it can start tasks on the service's loop."""
        with self._loop.adopt_thread():
            return work()

    def _is_main_thread_busy(self) -> bool:
        return self._main_thread_call is not None and not self._main_thread_call.done()

    def _run_on_main_thread(self, work: Callable[[], Any]) -> Any:
        try:
            return work()
        except SystemExit as error:
            # SIGTERM arrives as a `SystemExit` with this code, and stops the service. Any other
            # `SystemExit` fails only the call.
            if error.code == _SIGTERM_EXIT_CODE:
                self.stop()
            raise


def _list_methods(service: Any) -> list[str]:
    """Return the names of a service's public methods, without running its properties."""
    names = list_public_methods(service)
    if callable(service) and "process" not in names:
        names.append("process")
    return [name for name in names if name not in ("open", "close")]


async def _await_converting_exit_to_error(work: Awaitable[Any]) -> Any:
    """Await `work`, and turn a `SystemExit` or `KeyboardInterrupt` into a `RuntimeError`."""
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:
        # Replace these two exceptions, which would stop the service's event loop.
        raise RuntimeError(f"the service has raised {error!r}") from error
