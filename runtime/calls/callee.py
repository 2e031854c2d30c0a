"""The calls that come in: found, run once, answered to whoever made them, over when nobody waits any more.

    over when ── answered, cancelled by the caller, past its deadline, its connection has ended,
                 or its caller was declared lost

How handlers run stands in `execution`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from runtime.calls.caller import Caller
from runtime.calls.cycles import ASK, CycleWatch
from runtime.calls.execution import CallRefused, ExecutionSettings, HandlerExecutor
from runtime.calls.fence import Fence
from runtime.calls.handler_context import get_current_call
from runtime.calls.incoming import OVER, IncomingCall
from runtime.calls.mailbox import Mailbox
from runtime.calls.method import Exports
from runtime.calls.outgoing import measure_size
from runtime.calls.stream_producer import NEXT, StreamProducer
from runtime.calls.timers import Timers
from runtime.errors import MisuseError, NotExposedError, PeerLostError, RuntimeFault
from runtime.transport.base import Link
from runtime.wire import codec, messages

logger = logging.getLogger(__name__)

LARGE_BYTES = 64 * 1024
"""The caller of a call of that size is told when it has begun and takes longer than `SOON_S`: it may send as much again."""
SOON_S = 0.005


class Callee:
    """The calls that run or queue in this process. Everything here is called on the loop's thread."""

    def __init__(
        self,
        exports: Exports,
        mailbox: Mailbox,
        caller: Caller,
        venues: ExecutionSettings,
        stage: Callable[[codec.Encoded], codec.Encoded],
        fence: Fence,
    ) -> None:
        self._exports = exports
        self._fence = fence
        self._loop = mailbox.loop
        self._timers = Timers(mailbox.loop, self.give_up)
        self._calls: dict[Link, dict[int, IncomingCall]] = {}
        self._casts: dict[IncomingCall, None] = {}
        """The one-way calls that run or queue. They outlive their links."""
        self._execution = HandlerExecutor(exports.owner, mailbox, venues, stage, self)
        self._cycles = CycleWatch(
            exports.owner, self._execution.plain, caller, mailbox, self._fail_queued
        )
        self._closed = False
        self._large: list[IncomingCall] = []
        """Those that have come lately."""
        self._replied: deque[IncomingCall] = deque()
        """At once. They are over when the loop has something to do anyway."""
        self.received = self.errors = 0
        exports.add(NEXT, self._next, raw=True)
        exports.add(ASK, self._asked_for_cycles)

    # -- from the caller ----------------------------------------------------------------------

    def call(self, link: Link, message: messages.CallRecord) -> None:
        """A call came in."""
        while self._replied:
            self._over(self._replied.popleft())
        if self._closed:
            return  # its caller is told by the end of the link
        id, method, deadline_s, how, origin, body, buffers = message
        self.received += 1
        if self._fence.count and self._refuse_if_lost(link, message):
            return
        calls = self._calls.get(link)
        if calls is None:
            calls = self._calls[link] = {}
        try:
            exported = self._exports.find(method)
            if exported.stream and how != messages.STREAM:
                name = f"{self._execution.owner}.{method}()"
                raise MisuseError(
                    f"{name} is a generator: its items are taken with `stream`, not `call`"
                )
        except (NotExposedError, MisuseError) as error:
            self._refuse(link, id, how, error)
            return
        call = IncomingCall(link, id, exported, how, (body, buffers), self._cycles.blocked)
        call.origin = origin
        if how == messages.CAST:  # runs even when its caller is gone by then
            call.tells = True
            self._casts[call] = None
            self._execution.take(call)
            return
        if id in calls:
            logger.warning("%s used the call id %d twice", link.peer, id)
            return
        calls[id] = call
        if how == messages.STREAM:
            call.stream = StreamProducer()
            call.stream.ask(partial(self._reply, call))
        if deadline_s is not None:
            call.deadline = self._loop.time() + deadline_s
            call.timed = True
            self._timers.add(call)
        if measure_size(body, buffers) >= LARGE_BYTES:
            if not self._large:
                self._loop.call_later(SOON_S, self._take_longer)
            self._large.append(call)
        self._execution.take(call)

    def _refuse_if_lost(self, link: Link, message: messages.CallRecord) -> bool:
        """Refuse a call that comes from a lost process. Return whether it does."""
        lost = self._fence.find_lost(link.peer, message.origin)
        if lost is None:
            return False
        logger.info("a call of %s() is refused: %s was declared lost", message.method, lost)
        self._refuse(link, message.id, message.how, _not_heard(lost))
        return True

    def _take_longer(self) -> None:
        """Those large calls that are not over have been here for a while."""
        large, self._large = self._large, []
        for call in large:
            call.tells = True  # its caller is told when it begins
            if self._execution.has_begun(call):
                self.begun(call)

    def cancel(self, link: Link, message: messages.CancelRecord) -> None:
        """The caller gave up."""
        call = self._calls.get(link, {}).get(message.id)
        if call is not None:
            self.give_up(call)
        link.send(messages.encode(messages.TakenRecord(message.id)), False)

    async def _next(self, request: codec.Encoded) -> codec.Encoded:
        """More items of a stream of the same caller."""
        [id], _ = codec.decode_arguments(*request, pickle=False)
        call = self._calls.get(get_current_call().link, {}).get(id)
        if call is None or call.stream is None:
            raise PeerLostError("the stream was lost with its connection", cause="connection lost")
        answer: asyncio.Future[codec.Encoded] = self._loop.create_future()
        call.stream.ask(partial(self._more, call, answer))
        self._execution.go_on(call)
        try:
            return await answer
        finally:
            del answer  # or its error, by its traceback, would hold on to itself

    def _more(
        self,
        call: IncomingCall,
        answer: asyncio.Future[codec.Encoded],
        value: codec.Encoded,
        error: BaseException | None,
    ) -> None:
        if call.stream.finished:
            self._over(call)
        if not answer.done() and error is None:
            answer.set_result(value)
        elif not answer.done():
            answer.set_exception(error)  # type: ignore[arg-type]

    # -- over ---------------------------------------------------------------------------------

    def lost(self, link: Link) -> None:
        """A caller's link has ended: nobody awaits its calls."""
        for call in list(self._calls.pop(link, {}).values()):
            self.give_up(call)

    def gone(self, peer: str) -> None:
        """The process `peer` is dead, though its link may not have ended."""
        for link in [link for link in self._calls if link.peer == peer]:
            self.lost(link)

    def drop_calls_of_lost(self) -> None:
        """End the calls of all processes behind the fence, one-way and relayed ones included."""
        awaited = [call for calls in self._calls.values() for call in calls.values()]
        for call in [*awaited, *self._casts]:
            lost = self._fence.find_lost(call.peer, call.origin)
            if lost is not None and call.state != OVER:
                self.give_up(call)
                self._refuse(call.link, call.id, call.how, _not_heard(lost))

    def give_up(self, call: IncomingCall) -> None:
        """Nobody awaits `call` any more: a queued one never starts, an async handler is cancelled."""
        if call.state != OVER:
            self._over(call)
            self._execution.stop(call)

    def running(self) -> int:
        """Calls that came in and are not over."""
        return sum(map(len, self._calls.copy().values()))

    def waiting(self) -> int:
        """Calls that wait for their turn."""
        return self._execution.queued()

    def unsent(self) -> int:
        """Bytes of answers that have not left yet."""
        return sum(link.count_queued_bytes() for link in self._calls.copy())

    async def close(self) -> None:
        """Cancel what runs, and return once the async handlers have ended."""
        self._closed = True
        self._cycles.close()
        self._timers.close()
        for link in list(self._calls):
            self.lost(link)
            link.close()
        await self._execution.close()

    # -- from the execution -------------------------------------------------------------------

    def begun(self, call: IncomingCall) -> None:
        """A large call waits here no longer: its caller may send as much again."""
        call.link.send(messages.encode(messages.TakenRecord(call.id)), False)

    def reply_from_thread(self, call: IncomingCall, value: codec.Encoded) -> bool:
        """Answer from the handler's thread, if the result is small and its way is free."""
        if call.how != messages.UNARY or call.state == OVER or value.buffers:
            return False
        sent = call.link.send_now(messages.encode(messages.ResultRecord(call.id, *value)))
        if sent:
            self._replied.append(call)
        return sent

    def ended(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        """The handler of `call` gave `value`, or raised `error`."""
        if call.stream is None:
            self._reply(call, value, error)
        elif call.state != OVER:
            call.stream.end(error)

    def _reply(self, call: IncomingCall, value: Any, error: BaseException | None) -> None:
        if call.state == OVER:
            return
        if call.stream is None or call.stream.finished:
            self._over(call)
        if call.how != messages.CAST and error is None:
            try:
                call.link.send(messages.encode(messages.ResultRecord(call.id, *value)), False)
            except MisuseError as refused:
                text = f"{self._execution.label(call)}(): its result: {refused}"
                error = CallRefused(MisuseError(text))
        if error is not None:
            self._fail(call, error)

    def _fail(self, call: IncomingCall, error: BaseException) -> None:
        self.errors += 1
        own = isinstance(error, CallRefused)
        fault = error.fault if isinstance(error, CallRefused) else error
        name = self._execution.label(call)
        if call.how == messages.CAST:
            logger.warning("one-way call of %s to %s failed", call.link.peer, name, exc_info=fault)
            return
        encoded = codec.encode_error(fault, own=own, pickle=call.exported.pickle)
        try:
            call.link.send(messages.encode(messages.ErrorRecord(call.id, *encoded)), False)
        except MisuseError as refused:
            text = f"{name}() raised {type(fault).__name__}, which cannot be sent: {refused}"
            encoded = codec.encode_error(RuntimeFault(text), own=True)
            call.link.send(messages.encode(messages.ErrorRecord(call.id, *encoded)), False)

    def _refuse(self, link: Link, id: int, how: int, error: RuntimeFault) -> None:
        self.errors += 1
        if how == messages.CAST:
            logger.warning("one-way call of %s: %s", link.peer, error)
            link.send(messages.encode(messages.TakenRecord(id)), False)
        else:
            encoded = codec.encode_error(error, own=True)
            link.send(messages.encode(messages.ErrorRecord(id, *encoded)), False)

    def _over(self, call: IncomingCall) -> None:
        """`call` needs no answer from now on."""
        call.state = OVER
        if call.how == messages.CAST:
            self._casts.pop(call, None)
        else:
            self._calls.get(call.link, {}).pop(call.id, None)
        if call.timed:
            self._timers.forget(call)

    # -- cycles of plain handlers that wait for each other ------------------------------------

    async def _asked_for_cycles(self, token: str, path: list[str], id: int) -> None:
        """Another process asks what its call `id` waits for."""
        call = self._calls.get(get_current_call().link, {}).get(id)
        if call is not None:
            self._cycles.asked(call, token, path)

    def _fail_queued(self, call: IncomingCall, error: MisuseError) -> None:
        if call.lane is not None and call.lane.claim(call):
            self._over(call)
            self._refuse(call.link, call.id, call.how, error)


def _not_heard(peer: str) -> MisuseError:
    return MisuseError(f"{peer} was declared lost; it is not heard")
