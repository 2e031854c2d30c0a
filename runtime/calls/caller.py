"""Our calls: made, sent when their callee is found and has room, and settled exactly once.

A call is settled by its answer, its deadline, its caller's cancel, or the end of its connection; whatever comes after that finds
nobody waiting. When a connection ends, the directory is asked what became of the process, so that the error says "SIGKILL"
and not only "connection lost". No call is sent twice to one process: what had not been sent goes by the next connection, and
`idempotent` calls to the callee's next start, where it has died. These wait for the master's verdict
on a process that cannot be reached.

How calls wait for room, and for a broadcast before them, stands in `routes`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from runtime.calls import gpu_staging
from runtime.calls.decoding import AnswerDecoder
from runtime.calls.directory import PeerAddress
from runtime.calls.handler_context import current_handler
from runtime.calls.locator import FATE_S, PING, Locator
from runtime.calls.mailbox import Mailbox
from runtime.calls.method import is_internal
from runtime.calls.outgoing import DEFAULT_OPTIONS, AnswerCallback, CallOptions, OutgoingCall
from runtime.calls.routes import Connect, Route, Routes, Spawn, Target
from runtime.calls.timers import Timers
from runtime.errors import (
    Closed,
    Full,
    MisuseError,
    PeerLostError,
    RuntimeFault,
    Timeout,
    WireError,
)
from runtime.transport.base import Link, TrafficClass
from runtime.wire import codec, messages
from runtime.wire.codec import Encoded

logger = logging.getLogger(__name__)

Answer = messages.ResultRecord | messages.ErrorRecord
Outcome = tuple[Exception | None, Any]
"""The error of a call, and its value if there is no error."""


class CallFuture(asyncio.Future[Any]):
    """The answer to a call, on the loop. Cancelling it cancels the call. Whoever makes it sets `caller`, and
    `call` when that has been made: a constructor of its own would cost as much again."""

    __slots__ = ("call", "caller")

    caller: Caller
    call: OutgoingCall

    def cancel(self, msg: Any = None) -> bool:
        if not super().cancel(msg):
            return False
        self.caller.abandon(self.call)
        return True

    def told(self, call: OutgoingCall, value: Any, error: Exception | None) -> None:
        if self.done():
            return
        if error is None:
            self.set_result(value)
        else:
            self.set_exception(error)


def _one_way(call: OutgoingCall, value: Any, error: Exception | None) -> None:
    """Nobody waits for the answer: a cast that cannot be delivered is told to the log."""
    if error is not None:
        logger.warning("one-way call %r was not delivered: %s", call, error)


class Caller:
    """The calls that this process makes. Everything is called on the loop's thread, except `full` and `load`."""

    def __init__(
        self,
        connect: Connect,
        mailbox: Mailbox,
        finder: Locator,
        spawn: Spawn,
        *,
        control_only: bool,
        decoder: AnswerDecoder | None = None,
    ) -> None:
        """Without a `decoder`, all answers are decoded on the loop."""
        self.decoder = decoder
        self._decoding: dict[OutgoingCall, None] = {}
        """The calls whose answers are with the decoder."""
        self._in_doubt: set[OutgoingCall] = set()
        """The calls that wait for the verdict on their callee."""
        self._mailbox = mailbox
        self._loop = mailbox.loop
        self._finder = finder
        self._fence = finder.fence
        self._spawn = spawn
        self._timers = Timers[OutgoingCall](mailbox.loop, self._due)
        self.routes = Routes(
            connect, finder, spawn, self._transmit, self._fail, control_only=control_only
        )
        self._calls: dict[int, OutgoingCall] = {}
        """Those that the callee may still say something about, and those that were not sent."""
        self._load: defaultdict[str, int] = defaultdict(int)
        self._ids = count(1)
        self._closed = False
        self.sent = self.errors = self.late = 0

    # -- calling --------------------------------------------------------------------------------

    def call(
        self,
        target: Target,
        method: str,
        parcel: Encoded,
        waiter: AnswerCallback,
        options: CallOptions = DEFAULT_OPTIONS,
    ) -> OutgoingCall:
        """Send a call, or keep it until its callee is found and has room. Raises `MisuseError` and
        `Closed`."""
        route = self._routed(target)
        if not method.isascii() or not 0 < len(method) <= messages.MAX_NAME_LENGTH:
            messages.check_method_name(method)
        if options.parent is None and (within := current_handler.get()) is not None:
            options = options._replace(parent=within)
        call = OutgoingCall(next(self._ids), route.name, method, parcel, options)
        call.waiter, call.route, call.started = waiter, route, self._loop.time()
        if options.timeout is not None:
            call.deadline = call.started + options.timeout
            self._timers.add(call)
        self._calls[call.id] = call
        self._load[route.name] += 1
        self.sent += 1
        if route.link is None and route.task is None:
            self._reach(route)
        route.send(call)
        if call.staging is not None:
            call.staging.add_done_callback(partial(self._staged, route))
        return call

    def _staged(self, route: Route, _staging: gpu_staging.Staging) -> None:
        """Let calls leave whose GPU tensors have been copied. Called on any thread."""
        with suppress(Closed):
            self._mailbox.post(route.send_staged)

    def _reach(self, route: Route) -> None:
        """Find the way, or say that there is none to a process that is dead."""
        address = route.address
        if address is not None and route.fixed and self.is_dead(address.peer):
            fail = self._bury(address.peer, [route], [], "")
            route.task = self._spawn(fail, f"calls of {address.peer}")
        else:
            self.routes.reach(route)

    def future(
        self, target: Target, method: str, parcel: Encoded, options: CallOptions = DEFAULT_OPTIONS
    ) -> CallFuture:
        """The answer to a call that is made now."""
        future = CallFuture(loop=self._loop)
        future.caller = self
        future.call = self.call(target, method, parcel, future.told, options)
        return future

    def hold(self, target: Target, within: Any) -> OutgoingCall:
        """What the same caller calls of `target` from now on waits until `Route.over`."""
        options = CallOptions(parent=within, first=True)
        call = OutgoingCall(
            0, "", "a broadcast by way of another member", Encoded(b"", []), options
        )
        call.route = self._routed(target)
        call.route.hold(call)
        return call

    def cast(self, target: Target, method: str, parcel: Encoded, within: Any = None) -> None:
        """Send a one-way call, made by the handler `within`. Raises `MisuseError` and `Closed`; on the loop's
        thread also `Full`, where other threads waited in `Endpoint.admit`."""
        route = self._routed(target)
        if not self._mailbox.delivering and route.full():
            who = f"{route.name}.{method}()"
            raise Full(f"{who}: {route.name} is behind with what it was sent: {route}")
        self.call(target, method, parcel, _one_way, CallOptions(parent=within, how=messages.CAST))

    def abandon(self, call: OutgoingCall) -> None:
        """Nobody waits for `call` any more. Nothing, when it is over."""
        if call.waiter is None:
            return
        self._settle(call)
        if call.link is None:
            del self._calls[call.id]
            call.route.withdraw(call)
            call.route.release(call)
        else:  # it counts until its callee has heard of it
            call.link.send(messages.encode(messages.CancelRecord(call.id)))

    def abandon_all(self, calls: Iterable[OutgoingCall]) -> None:
        """See `abandon`."""
        for call in calls:
            self.abandon(call)

    def dismiss(self, call: OutgoingCall) -> None:
        """Of the stream that `call` has begun, nobody wants more items."""
        if call.link is not None:
            call.link.send(messages.encode(messages.CancelRecord(call.id)))

    def _due(self, call: OutgoingCall) -> None:
        """Its deadline has passed."""
        waiter, timeout = call.waiter, call.options.timeout or 0.0
        reason = f"{call!r} was not answered within {timeout:g} s: {self.why(call)}"
        self.abandon(call)
        self.errors += 1
        if waiter is not None:
            waiter(call, None, Timeout(reason, self._loop.time() - call.started))

    def why(self, call: OutgoingCall) -> str:
        """What an unanswered call waits for, in words."""
        if call in self._decoding:
            return (
                "its answer, or an earlier one, is being unpickled here, which may import modules"
            )
        if call in self._in_doubt:
            return (
                f"the connection to {call.target} has ended, and it is not known yet whether "
                "that process lives"
            )
        if call.link is None:
            return f"{call.route.why(call)}; the call was not sent"
        for_s = self._loop.time() - call.started
        return (
            f"it was made {for_s:.1f} s ago; {call.target} runs it, or has it queued behind others"
        )

    def is_dead(self, peer: str) -> bool:
        """Is that process known to be dead?"""
        return self._finder.is_dead(peer)

    def load(self, target: str) -> int:
        """How many calls of `target` are outstanding."""
        return self._load.get(target, 0)

    def outstanding(self) -> int:
        """Calls that somebody awaits the answer of."""
        return sum(call.waiter is not _one_way for call in self.open_calls())

    def open_calls(self) -> list[OutgoingCall]:
        """Return the calls that are neither answered nor given up. Any thread may ask."""
        calls = [*self._calls.copy().values(), *self._decoding.copy()]
        return [call for call in calls if call.waiter is not None]

    def _routed(self, target: Target) -> Route:
        if self._closed:
            raise Closed("this process has closed its endpoint")
        return self.routes.to(target)

    def _transmit(self, call: OutgoingCall, link: Link) -> None:
        deadline, parcel = call.deadline, call.parcel
        assert parcel is not None
        left = None if deadline is None else max(0.0, deadline - self._loop.time())
        if call.route.losses_told != self._fence.count:
            self._tell_losses(call.route, link)
        options = call.options
        try:
            if call.staging is not None:
                parcel = gpu_staging.complete(parcel)  # blocks only for casts that `close` sends
            message = messages.CallRecord(
                call.id, call.method, left, options.how, options.origin, *parcel
            )
            link.send(messages.encode(message))
        except MisuseError as error:  # larger than any peer would accept, or the GPU has failed
            self._loop.call_soon(self._fail, call, error)
        else:
            call.link = link

    def _tell_losses(self, route: Route, link: Link) -> None:
        """Name the lost processes that the callee may not have heard of yet."""
        # Agents need not be told: the control plane has a fence of its own.
        if link.traffic_class is not TrafficClass.CONTROL:
            for peer in self._fence.list_since(route.losses_told):
                link.send(messages.encode(messages.LostRecord(peer)))
        route.losses_told = self._fence.count

    # -- answers --------------------------------------------------------------------------------

    def received(
        self,
        link: Link,
        message: messages.ResultRecord | messages.ErrorRecord | messages.TakenRecord,
    ) -> None:
        """A callee says something about a call."""
        call = self._calls.get(message.id)
        if call is None or call.link is not link:
            self.late += type(message) is not messages.TakenRecord
            return
        waiter = call.waiter
        if isinstance(message, messages.TakenRecord):
            call.route.release(call)
            if waiter is None:
                del self._calls[call.id]
            elif waiter is _one_way:
                self._end(call)
        elif waiter is None:
            self.late += 1
            del self._calls[call.id]
            call.route.release(call)
        else:
            del self._calls[call.id]
            call.route.release(call)
            self._take_answer(call, message, link.peer)

    def _take_answer(self, call: OutgoingCall, message: Answer, peer: str) -> None:
        """Decode an answer here if that is quick, else on a thread."""
        route = call.route
        decoder = self.decoder
        has_parts = call.options.unpack is not None
        if decoder is None or (is_internal(call.method) and not has_parts):
            self._deliver(call, _decode_answer(call, message, peer, route.address))
            return
        if type(message) is messages.ResultRecord and not has_parts and not decoder.is_busy(route):
            outcome = _decode_answer(call, message, peer, route.address, may_import=False)
            if outcome is not None:
                self._deliver(call, outcome)
                return
        self._timers.forget(call)  # The answer has come in time.
        self._decoding[call] = None
        decode = partial(_decode_answer, call, message, peer, route.address)
        decoder.submit(route, decode, partial(self._deliver, call))

    def _deliver(self, call: OutgoingCall, outcome: Outcome | None) -> None:
        assert outcome is not None
        self._decoding.pop(call, None)
        waiter = call.waiter
        if waiter is None:
            return  # It was given up while its answer was decoded.
        error, value = outcome
        self._settle(call)
        self.errors += error is not None
        waiter(call, value, error)

    # -- the end --------------------------------------------------------------------------------

    def on_link_lost(self, link: Link, reason: str) -> None:
        """An outbound link has ended."""
        routes = [route for route in self.routes.all() if route.link is link]
        if self._closed or not routes:
            return
        logger.debug("link to %s lost: %s", link.peer, reason)
        calls = [call for call in self._calls.values() if call.link is link]
        for call in calls:
            call.counts = False
        task = self._spawn(self._bury(link.peer, routes, calls, reason), f"fate of {link.peer}")
        for route in routes:
            route.close()
            route.task = task

    def mark_dead(self, peer: str, cause: str) -> None:
        """The process `peer` is dead, for certain."""
        self._finder.died(peer, cause)
        for link in {r.link for r in self.routes.all() if r.link and r.link.peer == peer}:
            link.close()
            self.on_link_lost(link, cause)

    async def _bury(
        self, peer: str, routes: list[Route], calls: list[OutgoingCall], reason: str
    ) -> None:
        """Settle the `calls` whose connection has ended, and let their `routes` go on."""
        cause = await self._finder.fetch_exit_cause(peer)
        in_doubt = [call for call in calls if cause is None and _depends_on_verdict(call)]
        if not in_doubt:
            self._resume(peer, routes, calls, cause, reason)
            return

        # A route that may have to send calls again stays closed, or later calls would overtake them.
        self._in_doubt.update(in_doubt)
        held = {call.route for call in in_doubt if not call.route.fixed}
        free = [route for route in routes if route not in held]
        others = [call for call in calls if call not in self._in_doubt]
        address = in_doubt[0].route.address
        self._resume(peer, free, others, None, reason)

        cause = await self._finder.wait_for_verdict(
            peer,
            ping=partial(self._ping, address),
            is_wanted=lambda: any(call.waiter is not None for call in in_doubt),
        )
        self._in_doubt.difference_update(in_doubt)
        self._resume(peer, held, in_doubt, cause, reason)

    async def _ping(self, address: PeerAddress) -> bool:
        """Tell whether a process answers on a new connection."""
        try:
            await self.future(address, PING, codec.encode_arguments((), None), CallOptions(FATE_S))
        except RuntimeFault:
            return False
        return True

    def _resume(
        self,
        peer: str,
        routes: Iterable[Route],
        calls: list[OutgoingCall],
        cause: str | None,
        reason: str,
    ) -> None:
        """Fail the `calls` or send them again, and then what waits on the `routes`.

        `cause` is that of the callee's death. It is None if only the connection is known to be lost.
        """
        again = []
        lost = []
        for call in calls:
            if cause is not None and _may_retry(call):
                self._renew(call)
                again.append(call)
            else:
                lost.append(call)

        for route in routes:
            route.task = None
            route.put_back(call for call in again if call.route is route)
            if route.fixed and cause is not None:
                lost += route.withdraw_all()
            if route.waiting:
                self.routes.reach(route)
            elif route.fixed:
                self.routes.forget(route)
        for call in lost:
            self._fail(call, _lost(call, peer, cause, reason))

    def _renew(self, call: OutgoingCall) -> None:
        """Spend one retry of `call`, which then counts as not sent."""
        del self._calls[call.id]
        call.id = next(self._ids)
        call.link = None
        call.retry -= 1
        self._calls[call.id] = call

    def _fail(self, call: OutgoingCall, error: Exception) -> None:
        waiter = call.waiter
        if waiter is None:
            self._calls.pop(call.id, None)
            return
        self._end(call)
        self.errors += 1
        waiter(call, None, error)

    def _end(self, call: OutgoingCall) -> None:
        """Nothing will be heard of `call` any more."""
        del self._calls[call.id]
        call.route.release(call)
        self._settle(call)

    def _settle(self, call: OutgoingCall) -> None:
        """A settled call holds on to nobody."""
        self._timers.forget(call)
        self._load[call.target] -= 1
        call.waiter = call.parcel = call.staging = None
        if call.options.parent is not None:
            call.options = call.options._replace(parent=None)
        call.route.over(call)

    def close(self) -> None:
        """Fail what is outstanding; what nobody waits for is sent yet."""
        links = {route.link for route in self.routes.all() if route.link is not None}
        for route in self.routes.all():
            if route.task is not None:
                route.task.cancel()
            for call in route.casts() if route.link is not None else ():
                route.withdraw(call)
                self._transmit(call, route.link)  # type: ignore[arg-type]
        self._closed = True
        self._timers.close()
        for call in list(self._calls.values()):
            if call.waiter is not _one_way or call.link is None:
                self._fail(call, Closed(f"{call!r}: this process closed its endpoint"))
        for call in list(self._decoding):
            self._deliver(call, (Closed(f"{call!r}: this process closed its endpoint"), None))
        for link in links:
            link.close()


def _may_retry(call: OutgoingCall) -> bool:
    """Tell whether `call` goes to the next process if its callee has died."""
    return call.retry > 0 and call.waiter is not None and not call.route.fixed


def _depends_on_verdict(call: OutgoingCall) -> bool:
    return _may_retry(call) or (call.options.awaits_verdict and call.waiter is not None)


def _decode_answer(
    call: OutgoingCall, message: Answer, peer: str, address: PeerAddress, may_import: bool = True
) -> Outcome | None:
    """Return the error or the value of an answer. Return None if that would take an import."""
    body: Any = message.body
    buffers: Any = message.buffers
    is_result = type(message) is messages.ResultRecord
    try:
        if not is_result:
            error = codec.decode_error(
                body, buffers, peer=peer, role=address.role, rank=address.rank
            )
            return error, None
        if call.options.unpack is not None:
            return None, call.options.unpack(Encoded(body, buffers))
        if call.options.raw:
            return None, Encoded(body, buffers)
        return None, codec.decode(body, buffers, may_import=may_import)
    except BaseException as error:  # noqa: BLE001 - what users' classes raise while they are made concerns this call only
        if not may_import and isinstance(error, WireError):
            return None
        what = "the result of" if is_result else "the error of"
        told = error if isinstance(error, WireError) else f"{type(error).__name__}: {error}"
        fault = MisuseError(f"{what} {call!r} cannot be read here: {told}")
        fault.__cause__ = error
        return fault, None


def _lost(call: OutgoingCall, peer: str, cause: str | None, reason: str) -> PeerLostError:
    """`cause`: of the process's death; None if only the connection has ended, for that `reason`."""
    address = call.route.address
    who = f"{address.role} rank {address.rank} ({peer})" if address.role else peer
    where = f" on {address.host}" if address.host else ""
    if cause == "left":
        why = "its program has returned"
    elif cause is None and reason != "connection lost":
        why = f"connection lost: {reason}"
    else:
        why = cause or reason
    text = f"{who}{where} was lost while it had to answer {call!r}: {why}"
    cause = cause or "connection lost"
    return PeerLostError(text, peer, address.role, address.rank, address.host, cause)
