"""One replica at work, on a thread or in a process. It reports its counts, dead letters and end to the dispatcher's queue.

A batch is acknowledged when all that came of it is in the next queues. Stop signals are acknowledged only at the very
end, so a replica that is restarted gets them again. A replica that is done closes its queue, and no restart does its work again.
"""

from __future__ import annotations

import inspect
import math
import pickle
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple

from runtime.base import gpu
from runtime.dataflow import callables
from runtime.dataflow.contexts import BaseRuntimeContext, TaskContext
from runtime.dataflow.graph import SOURCES
from runtime.dataflow.items import iterate_rows, take_apart
from runtime.dataflow.packets import Packet, StopSignal, pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.dataflow.service_calls import NoService
from runtime.errors import MisuseError, RuntimeFault
from runtime.wire import codec

_LINGER_S = 0.02
_REPORT_S = 0.5
_IDLE_S = 0.005
_BLOCKED_S = 2.0
_END_S = 5.0
_ERRORS_LOGGED = 3
_SOURCE_ERRORS_IN_A_ROW = 100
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


class Task:
    """What operators and services share. `status`: "created", "running", "finished", "failed", or "stopped" before its end."""

    def __init__(self, ctx: BaseRuntimeContext) -> None:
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
            if not self._was_done_before():
                self._open()
                self._report("running")
                self._work()
            self._finish()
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

    def _was_done_before(self) -> bool:
        """Tell whether an earlier process of this replica has done all, and died only then."""
        if not self.ctx.restart_count:
            return False
        queue = self.ctx.input_qd
        if not queue.redelivers:
            raise MisuseError(
                f"its process has died, and a {type(queue).__name__} does not give the items again "
                "that it was at: such a queue needs lease() and redelivers = True"
            )
        return queue.is_closed()

    def _finish(self) -> None:
        self.ctx.input_qd.close()
        self._report("finished")
        for acknowledge in self._late_acks:
            with suppress(RuntimeFault):
                acknowledge()

    def _open(self) -> None:
        node = self._node
        self.operator = node.operator
        has_methods = node.kind == "service" or node.methods[0]
        if node.kind == "collection" or inspect.isroutine(node.operator) or not has_methods:
            return
        if inspect.isclass(node.operator):
            self.operator = node.operator(*node.args, **node.kwargs)
        elif node.parallelism > 1:
            self.operator = deepcopy(node.operator)

        # A callable object need not be written for pipelines, and its `ctx` may be something else.
        known_ctx = getattr(self.operator, "ctx", None) if node.is_callable_object else None
        if known_ctx is None or isinstance(known_ctx, BaseRuntimeContext):
            with suppress(AttributeError):  # It has slots, or is frozen.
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
        if not callable(method):
            return None
        if self._node.is_callable_object and not callables.has_hook(self.operator, name):
            return None
        return method()

    def _work(self) -> None:
        raise NotImplementedError

    def _release(self) -> None:
        self.ctx.proxy.close()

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


class BaseTask(Task):
    """One replica of an operator."""

    ctx: TaskContext
    _fetching_since = math.inf
    """When a source was asked for the item that it has not given yet."""

    def __init__(self, ctx: TaskContext) -> None:
        super().__init__(ctx)
        self._unacknowledged: list[tuple[Callable[[], bool], Callable[[], object]]] = []

    def _hook(self, name: str) -> None:
        """What it yields is sent on, as is what `close` returns, unless that is a status."""
        if isinstance(items := super()._hook(name), _ASYNC):
            raise NotRun.of(items)
        gives = name == "close" and self._node.kind != "sink" and not isinstance(items, bool)
        if gives or inspect.isgenerator(items):
            for item in take_apart(items, f"{name}()"):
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
        elif self._shares_its_operator():
            before = callables.Attributes(self.operator)
            self._consume()
            self._warn_of_shared_state(before.list_changed())
        else:
            self._consume()
        self.ctx.wait_for_calls()
        self._close()
        self.ctx.wait_for_calls()  # those that `close` has made
        self.ctx.router.send_stop_signal()

    def _shares_its_operator(self) -> bool:
        """Tell, in the first replica only, whether all replicas call one object."""
        node = self._node
        is_first_of_threads = self.ctx.parallel_index == 0 and not self.ctx.input_qd.shared
        is_shared = node.is_callable_object and not node.methods[0] and node.parallelism > 1
        return is_first_of_threads and is_shared

    def _warn_of_shared_state(self, changed: list[str]) -> None:
        if changed:
            self.ctx.logger.warning(
                "the replicas of %s have shared one object and changed its %s; in an Environment "
                "each has a copy. Give the class and its arguments, so that each makes its own",
                self.ctx.name,
                ", ".join(changed),
            )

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
            self.ctx.router.offer()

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
        execute = iter(iterate_rows(self.operator)).__next__ if iterates else self._functions()[0]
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
        ctx = self.ctx
        functions = self._functions()
        stopped: set[StopSignal] = set()
        while len(stopped) < ctx.wiring.producers:
            batch, acknowledge = ctx.input_qd.lease(ctx.aborted)
            if isinstance(batch, StopSignal):
                stopped.add(batch)
                self._late_acks.append(acknowledge)
                continue
            number, packets = batch
            self._take(functions[number], number, pickle.loads(packets))
            ctx.router.offer()
            if ctx.input_qd.shared and not self._node.replay:
                ctx.wait_for_calls()  # their callbacks may send what has come of this batch
            self._hook("flush")
            ctx.router.offer()
            if self._node.replay:
                self._late_acks.append(acknowledge)
            else:
                self._unacknowledged.append((ctx.router.mark(), acknowledge))
                self._acknowledge_delivered()
        self._late_acks += [acknowledge for _, acknowledge in self._unacknowledged]

    def _acknowledge_delivered(self) -> None:
        """Acknowledge each batch whose results no longer wait for room in a queue."""
        waiting = []
        for is_delivered, acknowledge in self._unacknowledged:
            if is_delivered():
                acknowledge()
            else:
                waiting.append((is_delivered, acknowledge))
        self._unacknowledged = waiting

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
                    _send_each(send, take_apart(result, kind), key, onward)
            except Exception as error:
                if not self._tolerates(error, packet := _packet(*fields)):
                    self._failed_at = packet
                    raise
        ctx.current.route, ctx.current.packet = (None, None), None


def _packet(payload: Any, *fields: Any) -> Packet:
    with suppress(Exception):  # else a letter has it as it has travelled
        payload = unpack(payload)
    return Packet(payload, *fields)


def _send_each(send: Callable[..., None], items: Any, key: Any, strategy: str | None) -> None:
    for item in items:
        send(item, key, strategy)
