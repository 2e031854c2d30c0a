"""`BaseServiceTask`: one service at work.

The dispatcher sends it three orders: `OPEN`, `DRAIN` and a stop signal. They are acknowledged only
at the very end, so a service that is restarted gets them again.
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

from runtime.base import futures, gpu
from runtime.base.threads import ThreadRunner
from runtime.calls.user_loop import UserLoop
from runtime.dataflow.contexts import ServiceContext
from runtime.dataflow.packets import pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.dataflow.service_calls import NoService, Request, settle
from runtime.dataflow.tasks import Task
from runtime.errors import NotExposedError, suggest_name

OPEN = "open"
DRAIN = "drain"
"""Asks a service to see its own asynchronous calls through, while all others are still open."""

_HANGING_CALLS = 32
_TERMINATED = 128 + signal.SIGTERM


class BaseServiceTask(Task):
    """A service. Its `async def` methods run on a loop of its own, the others on threads.

    With a process of its own and one call at a time, plain methods run on the main thread, the only
    one where `signal.alarm` works. Other threads stand in while a call that timed out holds it.
    """

    def __init__(self, ctx: ServiceContext) -> None:
        super().__init__(ctx)
        self._is_wanted = threading.Event()
        self._is_serving = threading.Event()
        self._is_closed = False

        self._loop = UserLoop()
        self._ready = asyncio.Event()
        self._turns = asyncio.Semaphore(self._node.concurrency)
        self._turn_began_at: dict[str, float] = {}
        self._answered_at = -math.inf

        self._threads = ThreadRunner(ctx.name, threads=self._node.concurrency + _HANGING_CALLS)
        self._uses_main_thread = False
        self._main_work = SimpleQueue[Callable[[], None] | None]()
        self._main_call: Future[Any] | None = None

    def submit(self, method: str, arguments: Request) -> Future[Any]:
        """Begin a call. Cancelling the future frees its turn, even if a plain method still runs."""
        if self._is_closed:
            raise NoService(
                f"the service {self.ctx.name} is closed already: "
                "register it before the services that call it in their close()"
            )
        self._is_wanted.set()  # An earlier service may need this one to open itself.
        return futures.submit(self._call(method, arguments), self._loop)

    def measure_wait(self, call_id: str) -> float:
        """Return the seconds since the call got its turn or, before that, since the last answer."""
        return time.monotonic() - self._turn_began_at.get(call_id, self._answered_at)

    def stop(self) -> None:
        super().stop()
        self._is_wanted.set()
        self._is_serving.set()
        self._main_work.put(None)

    # -- its life -----------------------------------------------------------------------------

    def _open(self) -> None:
        self._beside(self._follow_orders)
        self._is_wanted.wait()
        if self.ctx.aborted.is_set():
            raise Aborted
        with self._loop.adopt_thread():  # The constructor and `open` may start tasks.
            super()._open()

    def _work(self) -> None:
        self._uses_main_thread = futures.is_main_thread() and self._node.concurrency == 1
        self._move_loop_to_gpu()
        self._loop.post(self._ready.set)
        self._is_serving.set()

        while (work := self._main_work.get()) is not None:
            work()
            del work  # It holds the arguments, and the next call may be long in coming.
        if self.ctx.aborted.is_set():
            raise Aborted
        self._close()

    def _follow_orders(self) -> None:
        while True:
            order, acknowledge = self.ctx.input_qd.lease(self.ctx.aborted)
            self._late_acks.append(acknowledge)
            if order == OPEN:
                self._is_wanted.set()
                self._is_serving.wait()
                continue
            self.ctx.wait_for_calls()
            if order != DRAIN:
                break
            self._report("drained")

        if self._is_main_thread_busy():  # with a call that may never return
            self._close()
            self._finish()
        self._main_work.put(None)

    def _hook(self, name: str) -> None:
        result = super()._hook(name)
        if inspect.iscoroutine(result):
            self._move_loop_to_gpu()
            futures.run(_without_exit(result), self._loop)

    def _move_loop_to_gpu(self) -> None:
        """Put the service's loop on the GPU that its constructor has left this thread on."""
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
        self._threads.stop()
        self._loop.shut_down()

    # -- its calls ----------------------------------------------------------------------------

    async def _call(self, method: str, request: Request) -> Any:
        await self._ready.wait()
        self._taken += 1
        try:
            call_id, arguments = request
            function = self._find_method(method)
            args, kwargs = unpack(arguments)
            packed = await self._run_in_turn(call_id, partial(function, *args, **kwargs))
        except BaseException:
            self._errors += 1
            raise
        self._given += 1
        return packed

    def _find_method(self, method: str) -> Callable[..., Any]:
        itself = self.operator if method == "process" else None  # The service may be a function.
        function: Callable[..., Any] | None = getattr(self.operator, method, itself)
        if callable(function):
            return function
        known = _list_methods(self.operator)
        raise NotExposedError(
            f"the service {self.ctx.name} has no method {method!r}{suggest_name(method, known)}; "
            f"method= can be: {', '.join(known) or 'none'}"
        )

    async def _run_in_turn(self, call_id: str, work: Callable[[], Any]) -> Any:
        async with self._turns:
            self._turn_began_at[call_id] = time.monotonic()
            try:
                result = await asyncio.wrap_future(self._begin_on_thread(work))
                if inspect.iscoroutine(result):
                    result = await _without_exit(result)
                packed = pack(result)
            except Exception:  # An error is an answer, too; a call that is given up is none.
                self._answered_at = time.monotonic()
                raise
            else:
                self._answered_at = time.monotonic()
                return packed
            finally:
                self._turn_began_at.pop(call_id, None)

    def _begin_on_thread(self, work: Callable[[], Any]) -> Future[Any]:
        future = Future[Any]()
        if self._node.concurrency == 1:  # The loop can adopt only one thread at a time.
            work = partial(self._run_adopted, work)
        if self._uses_main_thread and not self._is_main_thread_busy():
            self._main_call = future
            self._main_work.put(partial(settle, future, partial(self._run_on_main_thread, work)))
        else:
            self._threads.submit(gpu.bind_to_current(partial(settle, future, work)))
        return future

    def _run_adopted(self, work: Callable[[], Any]) -> Any:
        with self._loop.adopt_thread():
            return work()

    def _is_main_thread_busy(self) -> bool:
        return self._main_call is not None and not self._main_call.done()

    def _run_on_main_thread(self, work: Callable[[], Any]) -> Any:
        try:
            return work()
        except SystemExit as error:
            # SIGTERM arrives so, and ends the service. A method's own exit fails only its call.
            if error.code == _TERMINATED:
                self.stop()
            raise


def _list_methods(service: Any) -> list[str]:
    """Return what can be called, without running the service's properties."""
    names = [
        name
        for name, member in inspect.getmembers_static(service)
        if (callable(member) or isinstance(member, classmethod)) and not name.startswith("_")
    ]
    if callable(service) and "process" not in names:
        names.append("process")
    return [name for name in names if name not in ("open", "close")]


async def _without_exit(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:  # they would end the service's loop
        raise RuntimeError(f"it has raised {error!r}") from error
