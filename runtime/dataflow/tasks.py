"""One replica at work, on a thread or in a process. It reports its counts, dead letters and end to the dispatcher's queue.

A batch is acknowledged when all that came of it is in the next queues. Stop signals are acknowledged only at the very
end, so a replica that is restarted gets them again. A replica that is done closes its queue, and no restart does its work again.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import pickle
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple

from runtime import gpu
from runtime.blocking import Aside
from runtime.dataflow.contexts import NoService, ServiceContext, TaskContext, settle
from runtime.dataflow.graph import SOURCES
from runtime.dataflow.packets import Packet, StopSignal, pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.errors import MisuseError, NotExposedError, RuntimeFault
from runtime.peer.threads import ThreadRunner
from runtime.wire import codec

_LINGER_S, _REPORT_S, _IDLE_S, _BLOCKED_S, _END_S = 0.02, 0.5, 0.005, 2.0, 5.0
_ERRORS_LOGGED, _SOURCE_ERRORS_IN_A_ROW, _HANGING_CALLS = 3, 100, 32
_ONE_ITEM = (str, bytes, dict, int, float)
_ASYNC = (CoroutineType, AsyncGeneratorType)


class NotRun(MisuseError):
    """A call has only made a coroutine or a generator. No error policy passes over that."""

    @classmethod
    def of(cls, result: Any) -> NotRun:
        if isinstance(result, GeneratorType):
            return cls(f"{result.__qualname__}() yields, so it never runs; use flat_map for that")
        if isinstance(result, CoroutineType):
            result.close()
        return cls(f"{result.__qualname__}() is `async def`, so it never runs; services can be")


class DeadLetter(NamedTuple):
    """A packet at which an operator has raised; None of a source."""

    operator: str
    replica: int
    packet: Packet | None
    error: str
    traceback: str


class Report(NamedTuple):
    """To the dispatcher. `status`: "" where it has not changed. `cause`: the error of "failed", packed if it crosses processes."""

    task: tuple[str, int]
    attempt: int
    counts: dict[str, int]
    status: str
    letter: DeadLetter | None = None
    cause: Any = None


class _Task:
    """`status`: "created", "running", "finished", "failed", or "stopped" before its end."""

    def __init__(self, ctx: ServiceContext) -> None:
        self.ctx, self.status, self._node = ctx, "created", ctx.wiring.node
        self.operator: Any = None
        self._thread: threading.Thread | None = None
        self._taken = self._given = self._errors = 0
        self._late_acks: list[Callable[[], object]] = []
        self._failed_at: Packet | None = None
        self._is_open = False
        ctx._callback_failed = self._callback_failed

    def start(self) -> None:
        """Run it on a thread."""
        name = f"{self.ctx.name}-{self.ctx.parallel_index}"
        self._thread = threading.Thread(
            target=gpu.bind_to_current(self.run), name=name, daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """End after the item at hand."""
        self.ctx.aborted.set()

    def cleanup(self, timeout: float = _END_S) -> None:
        """Wait for its thread."""
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                self.ctx.logger.warning(
                    "%s does not return, and its thread is left behind", self._thread.name
                )

    def run(self) -> None:
        """From the constructor of the operator to its `close`."""
        try:
            queue = self.ctx.input_qd
            if not (self.ctx.restart_count and queue.get_queue().statistics().closed):
                self._open()
                self._report("running")
                self._work()
            if queue.shared:
                queue.get_queue().close()
            self._report("finished")
            for acknowledge in self._late_acks:
                with suppress(RuntimeFault):
                    acknowledge()
        except Aborted:
            self.status = "stopped"
        except BaseException as error:  # noqa: BLE001 - it is raised by `submit`
            self._fail(error, self._failed_at)
        finally:
            self.stop()
            try:
                with suppress(Aborted):
                    self._close()
            except Exception:
                self.ctx.logger.exception("close() of %s has failed, too", self.ctx.name)
            self._release()

    def _open(self) -> None:
        node, self.operator = self._node, self._node.operator
        has_methods = node.kind == "service" or node.methods[0]
        if node.kind == "collection" or inspect.isroutine(node.operator) or not has_methods:
            return
        if inspect.isclass(node.operator):
            self.operator = node.operator(*node.args, **node.kwargs)
        elif node.parallelism > 1:
            self.operator = deepcopy(node.operator)
        with suppress(AttributeError):  # it has slots, or is frozen
            self.operator.ctx = self.ctx
        self._hook("open")
        self._is_open = True

    def _close(self) -> None:
        was_open, self._is_open = self._is_open, False
        if was_open:
            self._hook("close")

    def _hook(self, name: str) -> Any:
        """Call that method of the operator, if it has one."""
        method = getattr(self.operator, name, None)
        return method() if callable(method) else None

    def _work(self) -> None:
        raise NotImplementedError

    def _release(self) -> None:
        self.ctx._threads.stop()

    def _report(self, status: str = "", **more: Any) -> None:
        self.status, ctx = status or self.status, self.ctx
        counts = {"in": self._taken, "out": self._given, "errors": self._errors}
        report = Report((ctx.name, ctx.parallel_index), ctx.restart_count, counts, status, **more)
        ctx.wiring.reports.deliver(report, ctx.aborted)

    def _fail(self, error: BaseException, packet: Packet | None = None) -> None:
        with suppress(Aborted):
            cause = pack(tuple(codec.encode_error(error))) if self.ctx.input_qd.shared else error
            self._report("failed", letter=self._letter(error, packet), cause=cause)
        self.stop()

    def _tolerates(self, error: Exception, packet: Packet | None) -> bool:
        self._errors += 1
        policy = self._node.on_error
        if policy == "fail" or isinstance(error, NoService | NotRun):
            return False
        if self._errors <= _ERRORS_LOGGED:
            last = "; more are only counted" if self._errors == _ERRORS_LOGGED else ""
            self.ctx.logger.warning("%s (on_error=%s): %r%s", self.ctx.name, policy, error, last)
        if policy == "dead_letter":
            self._report(letter=self._letter(error, packet))
        return True

    def _callback_failed(self, fields: tuple[Any, ...] | None, error: Exception) -> None:
        packet = _packet(*fields) if fields else None
        if not self._tolerates(error, packet):
            self._fail(error, packet)

    def _letter(self, error: BaseException, packet: Packet | None) -> DeadLetter:
        trace = "".join(traceback.format_exception(error))
        words = "".join(traceback.format_exception_only(error)).strip()
        words = words.removeprefix(f"{type(error).__module__}.")
        return DeadLetter(self.ctx.name, self.ctx.parallel_index, packet, words, trace)

    def _beside(self, work: Callable[[], object]) -> None:
        def run() -> None:
            try:
                with suppress(Aborted):
                    work()
            except Exception as error:  # noqa: BLE001 - it is raised by `submit`
                self._fail(error)

        name = f"beside {self.ctx.name}"
        threading.Thread(target=gpu.bind_to_current(run), name=name, daemon=True).start()


class BaseTask(_Task):
    """One replica of an operator."""

    ctx: TaskContext
    _fetching_since = math.inf
    """When a source was asked for the item that it has not given yet."""

    def _hook(self, name: str) -> None:
        """What it yields is sent on, as is what `close` returns, unless that is a status."""
        if isinstance(items := super()._hook(name), _ASYNC):
            raise NotRun.of(items)
        gives = name == "close" and self._node.kind != "sink" and not isinstance(items, bool)
        if gives or inspect.isgenerator(items):
            for item in _several(items, f"{name}()"):
                if not self.ctx.aborted.is_set():
                    self.ctx.send_packet(item if isinstance(item, Packet) else Packet(item))

    def _work(self) -> None:
        is_safe = self._node.replay or hasattr(self.operator, "flush")
        forgets = hasattr(self.operator, "close") and not is_safe
        if self.ctx.restart_count and forgets and self._node.inputs:
            self.ctx.logger.warning(
                "%s has lost what it had in memory; flush() or .options(replay=True) prevents that",
                self.ctx.name,
            )
        self._beside(self._flush_often)
        if self._node.kind in SOURCES:
            self._produce()
        else:
            self._consume()
        self.ctx.wait_for_calls()
        self._close()
        self.ctx.wait_for_calls()  # those that `close` has made
        self.ctx.router.send_stop_signal()

    def _report(self, status: str = "", **more: Any) -> None:
        self._given = self.ctx.router.sent
        super()._report(status, **more)

    def _flush_often(self) -> None:
        """An item does not wait for its batch to fill while the operator is slow."""
        report_at = 0.0
        while not self.ctx.aborted.wait(_LINGER_S):
            if time.monotonic() > report_at:
                report_at = time.monotonic() + _REPORT_S
                self._report()
            self.ctx.router.flush()

    def _functions(self) -> list[Callable[..., Any]]:
        node = self._node
        functions = [
            getattr(self.operator, name) if name else self.operator for name in node.methods
        ]
        if (inspect.isclass(node.operator) and node.methods[0]) or not (node.args or node.kwargs):
            return functions
        return [
            lambda *given, function=function: function(*given, *node.args, **node.kwargs)
            for function in functions
        ]

    def _produce(self) -> None:
        kind, enough, failures = self._node.kind, threading.Event(), 0
        self._beside(lambda: self._wait_for_stop(enough))
        iterates = kind == "collection"
        execute = iter(self.operator).__next__ if iterates else self._functions()[0]
        while not enough.is_set():
            if self.ctx.aborted.is_set():
                raise Aborted
            try:
                self._fetching_since = time.monotonic()
                item = execute()
                self._fetching_since = math.inf
                if item is StopSignal or isinstance(item, StopSignal):
                    break
                if iterates or not (item is None or isinstance(item, Iterator)):
                    self.ctx.router.send(item)
                elif item is not None:
                    iterates, execute = True, item.__next__
                elif kind == "batch":
                    break
                else:
                    enough.wait(_IDLE_S)
                failures = 0
            except StopIteration:
                break
            except Exception as error:
                # A generator that has raised is at its end, and a source that only raises would never be.
                failures += 1
                is_spent = iterates and self._fetching_since < math.inf
                is_hopeless = is_spent or failures >= _SOURCE_ERRORS_IN_A_ROW
                if is_hopeless or not self._tolerates(error, None):
                    raise
        self._fetching_since = math.inf

    def _wait_for_stop(self, enough: threading.Event) -> None:
        """Ends the stream in the place of a source that waits for an item which may never come."""
        self._late_acks.append(self.ctx.input_qd.lease(self.ctx.aborted)[1])
        enough.set()
        while not self.ctx.aborted.wait(_BLOCKED_S):
            if time.monotonic() - self._fetching_since >= _BLOCKED_S:
                self.ctx.logger.warning(
                    "%s is stopped while it waits for its next item", self.ctx.name
                )
                self.ctx.router.send_stop_signal()
                self._thread = None  # nobody waits for it
                return self._report("finished")

    def _consume(self) -> None:
        ctx, functions, stopped = self.ctx, self._functions(), set[StopSignal]()
        while len(stopped) < ctx.wiring.producers:
            batch, acknowledge = ctx.input_qd.lease(ctx.aborted)
            if isinstance(batch, StopSignal):
                stopped.add(batch)
                self._late_acks.append(acknowledge)
                continue
            number, packets = batch
            self._take(functions[number], number, pickle.loads(packets))
            ctx.router.flush()
            if ctx.input_qd.shared and not self._node.replay:
                ctx.wait_for_calls()  # their callbacks may send what has come of this batch
            self._hook("flush")
            ctx.router.flush()
            if self._node.replay:
                self._late_acks.append(acknowledge)
            else:
                acknowledge()

    def _take(self, function: Callable[..., Any], number: int, packets: list[Any]) -> None:
        ctx, kind, send = self.ctx, self._node.kind, self.ctx.router.send
        unrun = _ASYNC if kind in ("flat_map", "join") else (*_ASYNC, GeneratorType)
        for payload, key, strategy in packets:
            if ctx.aborted.is_set():
                raise Aborted
            if kind == "join" and strategy is None:
                raise MisuseError(
                    "a join got an item without a key: in close(), send Packet(item, partition_key=key)"
                )
            self._taken += 1
            key, onward = unpack(key), None if strategy == "broadcast" else strategy
            ctx.current.route = key, onward
            ctx.current.packet = fields = payload, number, key, strategy
            try:
                item = unpack(payload)
                result = function(item, key, number) if kind == "join" else function(item)
                if type(result) in unrun:
                    raise NotRun.of(result)
                if kind in ("map", "comap"):
                    send(result, key, onward)
                elif kind == "filter" and result:
                    send(item, key, onward)
                elif kind == "key_by":
                    send(item, result, self._node.strategy)
                elif kind in ("flat_map", "join"):
                    _send_each(send, _several(result, kind), key, onward)
            except Exception as error:
                if not self._tolerates(error, packet := _packet(*fields)):
                    self._failed_at = packet
                    raise
        ctx.current.route, ctx.current.packet = (None, None), None


def _packet(payload: Any, *fields: Any) -> Packet:
    with suppress(Exception):  # else a letter has it as it has travelled
        payload = unpack(payload)
    return Packet(payload, *fields)


def _several(items: Any, giver: str) -> Any:
    """Refuses what is meant as one item, as is the pair of a join."""
    if items is None:
        return ()
    is_pair = giver == "join" and isinstance(items, tuple) and items
    if is_pair or isinstance(items, _ONE_ITEM):
        raise MisuseError(
            f"{giver} has returned a {type(items).__name__}: return a list of items, or yield them"
        )
    return items


def _send_each(send: Callable[..., None], items: Any, key: Any, strategy: str | None) -> None:
    for item in items:
        send(item, key, strategy)


class BaseServiceTask(_Task):
    """A service. Its `async def` methods run on a loop of its own, the others on threads."""

    def __init__(self, ctx: ServiceContext) -> None:
        super().__init__(ctx)
        self._turns, self._ready = asyncio.Semaphore(self._node.concurrency), asyncio.Event()
        self._threads = ThreadRunner(ctx.name, threads=self._node.concurrency + _HANGING_CALLS)
        self._loop = Aside(asyncio.Event().wait(), ctx.name)

    def submit(self, method: str, arguments: Any) -> Future[Any]:
        """Cancelling the future frees its turn, even if a plain method still runs."""
        return self._loop.submit(self._call(method, arguments))

    async def _call(self, method: str, arguments: Any) -> Any:
        await self._ready.wait()
        self._taken += 1
        try:
            itself = self.operator if method == "process" else None  # it may be a function
            function = getattr(self.operator, method, itself)
            if not callable(function):
                raise NotExposedError(
                    f"the service {self.ctx.name} has no method {method!r}; method= names another"
                )
            args, kwargs = unpack(arguments)
            async with self._turns:
                future, work = Future[Any](), partial(function, *args, **kwargs)
                self._threads.submit(gpu.bind_to_current(partial(settle, future, work)))
                result = await asyncio.wrap_future(future)
                if inspect.iscoroutine(result):
                    result = await _without_exit(result)
                packed = pack(result)
        except BaseException:
            self._errors += 1
            raise
        self._given += 1
        return packed

    def _hook(self, name: str) -> None:
        if inspect.iscoroutine(result := super()._hook(name)):
            self._move_loop_to_gpu()
            self._loop.submit(_without_exit(result)).result()

    def _move_loop_to_gpu(self) -> None:
        """Put the service's loop on the GPU that its constructor has left this thread on."""
        self._loop.call(gpu.bind_to_current(lambda: None))

    def _work(self) -> None:
        self._move_loop_to_gpu()
        self._loop.call(self._ready.set)
        self._late_acks.append(self.ctx.input_qd.lease(self.ctx.aborted)[1])
        self.ctx.wait_for_calls()
        self._close()

    def _release(self) -> None:
        super()._release()
        self._threads.stop()
        self._loop.cancel()


async def _without_exit(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:  # they would end the service's loop
        raise RuntimeError(f"it has raised {error!r}") from error


class TaskFactory:
    """Makes the tasks, where they run. Set `env.task_factory` to one of a subclass to have others; `env` is None in workers."""

    def __init__(self, env: Any = None) -> None:
        self.env = env

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"env": None}

    def create_task(self, name: str, ctx: TaskContext) -> BaseTask:
        return BaseTask(ctx)

    def create_service_task(self, ctx: ServiceContext) -> BaseServiceTask:
        return BaseServiceTask(ctx)
