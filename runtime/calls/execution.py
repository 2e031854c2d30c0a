"""Running handlers: async ones on an event loop, plain ones on their thread, generators item by item.

    taken ─┬─ async ── (its lane, with `concurrency`) ── task on the user loop ─┬─ peer loop
           └─ plain ── the plain lane ── handler thread ────────────────────────┘

The runtime's own async handlers stay on the peer loop, as do all of an endpoint without a user loop.

*Over* and *ended* are two things: a call that is over gets no answer any more, while its handler may
still run (a plain one cannot be stopped) and holds its place in the lane until it has ended. Who is
answered, and when a call is over, is decided in `serving`.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, Protocol

from runtime.base import futures, gpu, limits
from runtime.base.threads import SyncRunner, ThreadRunner
from runtime.calls import gpu_staging, user_loop
from runtime.calls.handler_context import current_handler
from runtime.calls.incoming import OVER, QUEUED, RUNNING, ConcurrencyLimit, IncomingCall
from runtime.calls.mailbox import Mailbox
from runtime.calls.method import ExportedMethod, check_arguments
from runtime.calls.stream_producer import END
from runtime.errors import ArgumentError, Closed, MisuseError, RuntimeFault, WireError
from runtime.wire import codec

logger = logging.getLogger(__name__)

_BLOCKED_S = 10.0
"""A call that has waited this long for the user loop is reported."""
_WIND_UP_S = 1.0


class ExecutionSettings(NamedTuple):
    """Where handlers run. See `Endpoint` for the fields."""

    runner: SyncRunner
    prepare: Callable[[], None] | None
    has_user_loop: bool


class Callers(Protocol):
    """Whom `HandlerExecutor` tells what happens to calls (`serving`)."""

    def begun(self, call: IncomingCall) -> None:
        """The handler of `call`, which may have a long way to go, has begun."""

    def ended(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        """It gave `value`, or raised `error`."""

    def reply_from_thread(self, call: IncomingCall, value: Any) -> bool:
        """Answer from outside the peer loop, instead of `ended`. Return whether it could."""
        ...

    def give_up(self, call: IncomingCall) -> None:
        """`call` is past its deadline."""


class HandlerExecutor:
    """Starts calls in their lanes. Its methods run on the peer loop, unless they say otherwise."""

    def __init__(
        self,
        owner: str,
        mailbox: Mailbox,
        venues: ExecutionSettings,
        stage: Callable[[codec.Encoded], codec.Encoded],
        callers: Callers,
    ) -> None:
        self.owner = owner
        self._mailbox = mailbox
        self._loop = mailbox.loop
        self._runner = venues.runner
        self._prepare = venues.prepare
        self._has_user_loop = venues.has_user_loop
        self._user_loop: user_loop.UserLoop | None = None
        """None until the first call for it has come."""
        self._handed_over: dict[IncomingCall, float] = {}
        """The calls that the user loop has not begun yet, and since when they wait."""
        self._watch: asyncio.TimerHandle | None = None
        self._stage = stage
        self._callers = callers
        self.plain = ConcurrencyLimit(1)
        self._lanes: dict[str, ConcurrencyLimit] = {}
        self._pools: dict[str, ThreadRunner] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        """The handlers on the peer loop."""
        self._user_tasks: dict[asyncio.Task[None], None] = {}
        self._closed = False

    def take(self, call: IncomingCall) -> None:
        """Run `call`, in its turn."""
        exported: ExportedMethod = call.exported
        if not exported.is_async and exported.thread:
            self._queue_plain(call)
        elif exported.concurrency is None:
            self._step(call)
        else:
            lane = self._lanes.get(exported.name)
            if lane is None:
                lane = self._lanes[exported.name] = ConcurrencyLimit(exported.concurrency)
            lane.queue(call)
            self._advance(lane)

    def stop(self, call: IncomingCall) -> None:
        """`call` is over: if it queues it never starts, if it runs and is async it is cancelled."""
        started = call.lane is None or not call.lane.claim(call)
        if call.stream is not None and call.stream.generator is not None:
            if call.stream.idle or not started:
                self._close_generator(call)
        elif started and self._is_for_user_loop(call.exported):
            if self._user_loop is not None:
                self._user_loop.post(_cancel_task, call)
        elif started:
            _cancel_task(call)

    def has_begun(self, call: IncomingCall) -> bool:
        """Tell whether the handler of `call` runs."""
        return call.state == RUNNING and call not in self._handed_over

    def go_on(self, call: IncomingCall) -> None:
        """Items of the stream `call` were taken: a plain generator that waited for that makes more."""
        if call.stream.idle and call.stream.open:
            call.stream.idle = False
            self._queue_plain(call)

    def queued(self) -> int:
        """Calls that wait for their turn."""
        in_lanes = len(self.plain) + sum(map(len, self._lanes.values()))
        return in_lanes + len(self._handed_over)

    def encode(self, call: IncomingCall, value: Any, wait_for_gpu: bool = True) -> codec.Encoded:
        """On any thread: a copy of what a handler gave, ready to be sent; the handler may change it afterwards. Raises
        `CallRefused` for what cannot be sent."""
        if call.exported.raw and type(value) is codec.Encoded:
            return value
        try:
            encoded = codec.encode(
                value,
                pickle=call.exported.pickle,
                what="its result",
                wait_for_gpu=wait_for_gpu,
                for_staging=True,
            )
            return self._stage(encoded)
        except MisuseError as error:
            raise self._refuse_result(call, error) from error

    async def _encode_on_loop(self, call: IncomingCall, value: Any) -> codec.Encoded:
        """Encode `value` as it is now, and let the loop go on until its GPU tensors are copied."""
        encoded = self.encode(call, value, wait_for_gpu=False)
        staging = gpu_staging.find_staging(encoded.buffers) if encoded.buffers else None
        if staging is None:
            return encoded
        try:
            await asyncio.wrap_future(staging)
        except MisuseError as error:
            raise self._refuse_result(call, error) from error
        return gpu_staging.complete(encoded)

    def _refuse_result(self, call: IncomingCall, error: MisuseError) -> CallRefused:
        return CallRefused(MisuseError(f"{self.label(call)}(): {error}"))

    def label(self, call: IncomingCall) -> str:
        """The name of a handler in texts."""
        return f"{self.owner}.{call.exported.name}"

    async def close(self) -> None:
        """Return once the async handlers have ended."""
        self._closed = True
        for pool in self._pools.values():
            pool.stop()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if self._watch is not None:
            self._watch.cancel()
        if self._user_loop is not None:
            # The wait has a limit, since a handler may be blocking that loop.
            ended = asyncio.wrap_future(self._user_loop.cancel_handler_tasks())
            await asyncio.wait([ended], timeout=_WIND_UP_S)
            ended.cancel()

    def _prepare_thread(self, call: IncomingCall) -> None:
        """Prepare the calling thread for the user's code of `call`."""
        if self._prepare is not None and not call.exported.on_peer_loop:
            self._prepare()

    def _enter(self, call: IncomingCall) -> Any:
        """Call the handler, on the thread and in the context that it runs in."""
        (body, buffers), call.parcel = call.parcel, None
        if call.exported.raw:
            return call.exported.function(codec.Encoded(body, buffers))
        try:
            args, kwargs = codec.decode_arguments(body, buffers, pickle=call.exported.pickle)
        except WireError as error:
            text = f"{self.label(call)}(): its arguments cannot be read there: {error}"
            raise CallRefused(ArgumentError(text)) from error
        try:
            return call.exported.function(*args, **kwargs)
        except TypeError as error:
            # Arguments that do not fit are found by calling: binding them first would cost every
            # call. When nothing of the function ran, the traceback ends here.
            if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
                raise
            wrong = check_arguments(self.owner, call.exported, args, kwargs)
            if wrong is None:
                raise
            raise CallRefused(wrong) from None

    # -- on the way to an event loop ----------------------------------------------------------

    def _is_for_user_loop(self, exported: ExportedMethod) -> bool:
        is_for_loop = exported.is_async or not exported.thread
        return self._has_user_loop and is_for_loop and not exported.on_peer_loop

    def _advance(self, lane: ConcurrencyLimit) -> None:
        while not self._closed and (call := lane.next()) is not None:
            if lane.start(call):
                self._step(call)

    def _step(self, call: IncomingCall) -> None:
        call.state = RUNNING
        if not self._is_for_user_loop(call.exported):
            self._start(call, self._loop, self._tasks)
            return
        try:
            self._hand_over(call)
        except (OSError, RuntimeError) as error:  # The first call makes the loop and its thread.
            self._handed_over.pop(call, None)
            if call.lane is not None:
                call.lane.finish(call)
            self._fail_to_start(call, error)

    def _fail_to_start(self, call: IncomingCall, error: Exception) -> None:
        fault = RuntimeFault(f"{self.label(call)}() cannot begin: {limits.explain(error)}")
        self._callers.ended(call, None, CallRefused(fault))

    def _hand_over(self, call: IncomingCall) -> None:
        if self._user_loop is None:
            self._user_loop = user_loop.get()
        if self._watch is None:
            self._watch = self._loop.call_later(_BLOCKED_S, self._warn_if_blocked)
        self._handed_over[call] = self._loop.time()
        self._user_loop.post(self._start_on_user_loop, call)

    def _warn_if_blocked(self) -> None:
        """Say once what keeps the user loop from beginning calls."""
        assert self._user_loop is not None
        oldest = next(iter(self._handed_over.copy().items()), None)
        if oldest is None:
            self._watch = None
            return
        call, since = oldest
        left_s = since + _BLOCKED_S - self._loop.time()
        if left_s > 0:
            self._watch = self._loop.call_later(left_s, self._warn_if_blocked)
            return
        logger.warning(
            "%s() has waited for %g s to begin, since other async code of this process does not "
            "await. Move what blocks into asyncio.to_thread() or a plain method. It is in:\n%s",
            self.label(call),
            _BLOCKED_S,
            self._user_loop.format_stack().rstrip(),
        )

    def _free_place(self, call: IncomingCall, lane: ConcurrencyLimit) -> None:
        lane.finish(call)
        self._advance(lane)

    # -- on the handler's event loop ----------------------------------------------------------

    def _on_peer_loop(self, work: Callable[..., None], *args: Any) -> None:
        with suppress(Closed):  # The handler has outlived its endpoint.
            self._mailbox.run(work, *args)

    def _start_on_user_loop(self, call: IncomingCall) -> None:
        assert self._user_loop is not None
        if self._user_loop.is_lent and gpu.get_selected() is None:
            # An async `run` may have set a device, and the handler's `to_thread` has to follow.
            gpu.adopt_main_threads_choice()
        if call.state == OVER:
            self._ended(call)
        else:
            self._start(call, self._user_loop, self._user_tasks)

    def _start(
        self,
        call: IncomingCall,
        loop: asyncio.AbstractEventLoop,
        tasks: dict[asyncio.Task[None], None],
    ) -> None:
        # Each has a context of its own: what a handler sets must not leak into the next.
        context = copy_context()
        if not call.exported.is_async and call.stream is None:
            context.run(self._run_here, call)
            return
        name = f"rpc {call.exported.name}"
        task = asyncio.Task(self._run(call), loop=loop, name=name, context=context)
        call.task = task
        tasks[task] = None
        task.add_done_callback(partial(self._task_ended, call, tasks))

    def _begin(self, call: IncomingCall) -> None:
        self._handed_over.pop(call, None)
        current_handler.set(call)
        if call.tells:
            self._on_peer_loop(self._callers.begun, call)

    async def _run(self, call: IncomingCall) -> None:
        value: Any = None
        error: BaseException | None = None
        self._begin(call)
        try:
            self._prepare_thread(call)
            work = self._enter(call)
            if call.stream is not None:
                await call.stream.run(work, partial(self._encode_on_loop, call), self._on_peer_loop)
            else:
                value = await self._encode_on_loop(call, await work)
        except BaseException as raised:  # It is the caller's. Our own cancel ends here, too.
            if _is_from_signal(raised):
                raise
            error = raised
        self._answer(call, value, error)
        del error  # Its traceback has this frame, and with it the arguments: a cycle.

    def _run_here(self, call: IncomingCall) -> None:
        """Run a plain handler on an event loop."""
        self._begin(call)
        value: Any = None
        error: BaseException | None = None
        try:
            self._prepare_thread(call)
            value = self.encode(call, self._enter(call))
        except BaseException as raised:
            if _is_from_signal(raised):
                raise
            error = raised
        self._answer(call, value, error)
        del error
        self._ended(call)

    def _answer(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        if self._mailbox.is_loop_thread():
            self._callers.ended(call, value, error)
            return
        # A lone answer is quicker without the peer loop. Many are quicker in one message of it.
        is_alone = len(self._user_tasks) <= 1 and not (self._handed_over or self._mailbox.waiting())
        if value is not None and is_alone and self._callers.reply_from_thread(call, value):
            return
        self._on_peer_loop(self._callers.ended, call, value, error)

    def _task_ended(
        self, call: IncomingCall, tasks: dict[asyncio.Task[None], None], task: asyncio.Task[None]
    ) -> None:
        del tasks[task]
        if not task.cancelled():
            task.exception()  # It can only be the request to stop, which has left the loop already.
        self._ended(call)

    def _ended(self, call: IncomingCall) -> None:
        """Let the next call in the lane of `call` begin."""
        call.task = None
        self._handed_over.pop(call, None)  # It may have been given up before it began.
        if call.lane is not None:
            self._on_peer_loop(self._free_place, call, call.lane)

    # -- on handler threads -------------------------------------------------------------------

    def _queue_plain(self, call: IncomingCall) -> None:
        lane, runner = self._plain_lane(call.exported)
        if call.state == OVER:
            return
        call.state = QUEUED
        lane.queue(call)
        try:
            runner.submit(partial(self._run_plain, lane, call))
        except limits.ThreadLimitError as error:
            lane.claim(call)
            self._fail_to_start(call, error)

    def _plain_lane(self, exported: ExportedMethod) -> tuple[ConcurrencyLimit, SyncRunner]:
        name, count = exported.name, exported.concurrency
        if count is None or count == 1:
            return self.plain, self._runner
        if name not in self._pools:
            self._lanes[name] = ConcurrencyLimit(count)
            self._pools[name] = ThreadRunner(f"rpc-{name}", threads=count)
        return self._lanes[name], self._pools[name]

    def _run_plain(self, lane: ConcurrencyLimit, call: IncomingCall) -> None:
        """On a handler thread: run one call (of a stream: to the next item), unless it was removed
        from the queue."""
        if not lane.start(call):
            return
        value, error, done = None, None, self._plain_done
        _arguments = call.parcel  # to unmap them takes a while: not before the answer has left
        try:
            if call.deadline is None or call.deadline > self._loop.time():
                if call.tells:
                    self._mailbox.post(self._callers.begun, call)
                context = copy_context() if call.stream is None else call.stream.context
                value = context.run(self._execute, call)
            else:
                done = self._too_late  # the loop had no time to take it out of the queue
        except BaseException as raised:  # noqa: BLE001 - whatever user code raises is the caller's
            error = raised
        lane.finish(call)
        if value is not None and not len(lane) and self._callers.reply_from_thread(call, value):
            return
        try:
            self._mailbox.post(done, call, value, error)
        except Closed:
            logger.debug("%s ended after its process's node", self.label(call))
        try:
            if isinstance(error, (SystemExit, KeyboardInterrupt)):
                raise error  # answered; but the thread (the main one, perhaps) is to hear of it, too
        finally:
            del error

    def _execute(self, call: IncomingCall) -> Any:
        current_handler.set(call)
        # Also for each item of a generator, since any thread of a pool may make the next one.
        self._prepare_thread(call)
        if call.stream is not None:
            return call.stream.step(partial(self._enter, call), partial(self.encode, call))
        return self.encode(call, self._enter(call))

    def _plain_done(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        stream = call.stream
        if stream is None or error is not None or value is END:
            self._callers.ended(call, None if value is END else value, error)
            return
        if call.state == OVER:
            self._close_generator(call)
            return
        stream.put(value)
        if stream.open:
            self._queue_plain(call)
        else:
            stream.idle = True

    def _too_late(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        self._callers.give_up(call)

    def _close_generator(self, call: IncomingCall) -> None:
        call.stream.idle = False
        _, runner = self._plain_lane(call.exported)
        runner.submit(partial(self._close_on_thread, call))

    def _close_on_thread(self, call: IncomingCall) -> None:
        try:
            self._prepare_thread(call)
            call.stream.context.run(call.stream.generator.close)
        except Exception:  # user code; there is nobody left to be told
            logger.exception("closing the generator of %s failed", self.label(call))


def _cancel_task(call: IncomingCall) -> None:
    if call.task is not None:
        call.task.cancel()


def _is_from_signal(error: BaseException) -> bool:
    """Tell whether `error` is a request to stop that has hit a handler beside an async `run`."""
    is_stop = isinstance(error, SystemExit) and error.code == 128 + signal.SIGTERM
    if not is_stop and not isinstance(error, KeyboardInterrupt):
        return False
    return futures.is_main_thread() and user_loop.is_running_here()


class CallRefused(RuntimeFault):
    """The call failed by a fault of ours to tell, not by what a handler raised."""

    def __init__(self, fault: RuntimeFault) -> None:
        super().__init__(str(fault))
        self.fault = fault
