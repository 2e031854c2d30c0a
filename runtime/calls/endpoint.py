"""One process's end of all its calls: those it makes, and those it answers.

An `Endpoint` owns a transport and is its receiver: every record is decoded once and handed to `calls`
(answers to ours) or `serving` (calls of others). A record that is not our protocol ends the link
that it came by, is counted, and touches nothing else.

Names are looked up in a `Directory`; the control plane tells `lose` who is dead, and `fence` who
was declared lost. Everything here belongs to the loop's thread;
`future`, `group` and `proxy` are the doors for other threads.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from runtime.base.aio import Service
from runtime.base.threads import SyncRunner, ThreadRunner
from runtime.calls import user_loop
from runtime.calls.backpressure import wait_for_room
from runtime.calls.callee import Callee
from runtime.calls.caller import Caller
from runtime.calls.decoding import AnswerDecoder
from runtime.calls.directory import Directory, PeerAddress
from runtime.calls.execution import ExecutionSettings
from runtime.calls.fence import Fence
from runtime.calls.gpu_staging import Stager
from runtime.calls.handler_context import current_handler
from runtime.calls.locator import PING as PING
from runtime.calls.locator import Locator
from runtime.calls.loopback import Loopback
from runtime.calls.mailbox import Mailbox
from runtime.calls.method import Exports, find_rpc_methods, get_rpc_options
from runtime.calls.outgoing import DEFAULT_OPTIONS, CallOptions
from runtime.calls.relay import RELAY, Relay
from runtime.calls.routes import Target
from runtime.errors import Full, MisuseError, WireError
from runtime.transport.base import Link, Record, TrafficClass, Transport
from runtime.wire import codec, messages
from runtime.wire.frames import LIMITS

logger = logging.getLogger(__name__)


class EndpointStatistics(NamedTuple):
    """Counts since the start, and what is under way now."""

    calls_out: int
    """Calls and casts made."""
    calls_in: int
    """Calls and casts that came in."""
    outstanding: int
    """Calls of ours without an answer yet."""
    running: int
    """Calls of others that run or queue here."""
    queued: int
    """Of those: waiting for their turn."""
    late_answers: int
    """Answers dropped because their call had timed out or was cancelled."""
    errors_out: int
    """Calls of ours that failed."""
    errors_in: int
    """Calls of others that failed here."""
    rejected: dict[str, int]
    """Links ended for what they sent, by reason."""
    unsent_bytes: int
    """What was sent and has not left yet, or waits for its receiver."""


class Endpoint(Service):
    """Calls other processes and answers theirs. `async with`, or `start` and `close`.

    `directory` (given here or set before `start`) finds actors by name; without one, calls need a
    `PeerAddress`. `runner` runs plain handlers (default: a thread of the endpoint's own); `prepare` is
    called before each of the user's handlers, on the thread that runs it.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        directory: Directory | None = None,
        role: str = "",
        rank: int = -1,
        runner: SyncRunner | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(f"endpoint {transport.peer}")
        self.role, self.rank = role, rank
        self.directory = directory
        self._transport = transport
        self._stager = Stager(transport.stage)
        self._exports = Exports(transport.peer.rpartition(".")[0] or transport.peer)
        self.export, self.unexport = self._exports.add, self._exports.remove
        self.list_exports = self._exports.names
        self.export(PING, _ping)
        self._own_runner = None if runner else ThreadRunner("rpc-handlers")
        self._plain_runner: SyncRunner = runner or self._own_runner  # type: ignore[assignment]
        self._prepare = prepare
        self.verdict_s = 0.0
        """Set it before `start` to how long the job may take to declare a silent host lost. Calls
        with `retry` whose connection breaks wait so long for that."""
        self._fence = Fence()
        self.has_user_loop = False
        """Set it before `start` to keep the user's code off this endpoint's loop. Async handlers
        then run on the user loop, and answers are unpickled on threads."""
        self._rejected: Counter[str] = Counter()
        self._mailbox: Mailbox | None = None
        self._mourners: list[Callable[[str, str], None]] = []
        self._caller: Caller
        self._serving: Callee

    # -- life ---------------------------------------------------------------------------------

    @property
    def peer(self) -> str:
        """Our own id."""
        return self._transport.peer

    @property
    def address(self) -> PeerAddress:
        """Where others reach us; valid after `start`."""
        return PeerAddress(self.peer, self._transport.address, self.role, self.rank)

    @property
    def mailbox(self) -> Mailbox:
        """The way to the loop from other threads. `MisuseError` before `start`."""
        if self._mailbox is None:
            raise MisuseError(f"{self._name} has not been started")
        return self._mailbox

    async def _on_start(self) -> None:
        loop = asyncio.get_running_loop()
        self._mailbox = Mailbox(loop)
        self._caller = Caller(
            self._connect,
            self._mailbox,
            Locator(self.directory, self.mark_dead, self._fence, self.verdict_s),
            self.spawn,
            control_only=self.peer.startswith("@"),
            decoder=AnswerDecoder(self._mailbox) if self.has_user_loop else None,
        )
        venues = ExecutionSettings(self._plain_runner, self._prepare, self.has_user_loop)
        self._serving = Callee(
            self._exports, self._mailbox, self._caller, venues, self.stage, self._fence
        )
        self._exports.add(RELAY, Relay(self._caller, self.stage).relay, raw=True)
        self._to_self = Loopback(self.peer, loop, self.on_record, self.on_link_lost)
        await self._transport.start(self)

    async def _on_close(self) -> None:
        if self._mailbox is None:
            return
        self._caller.close()
        try:
            await self._serving.close()
        finally:
            if self._own_runner is not None:
                self._own_runner.stop()
            self._stager.close()
            await self._transport.close()
            self._mailbox.close()

    # -- calling ------------------------------------------------------------------------------

    def call(
        self,
        target: Target,
        method: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        timeout: float | None = None,
    ) -> asyncio.Future[Any]:
        """Call `method` of `target`, on the loop's thread. Cancelling the future cancels the call.

        `timeout` in seconds travels with the call as its deadline. Raises `MisuseError` here and now
        for arguments that cannot be sent; then nothing is sent.
        """
        encoded = self.stage(codec.encode_arguments(args, kwargs, wait_for_gpu=False))
        options = DEFAULT_OPTIONS if timeout is None else CallOptions(timeout)
        return self.caller.future(target, method, encoded, options)

    def cast(
        self,
        target: Target,
        method: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        """Call `method` one way: nobody hears whether it arrived or what came of it."""
        encoded = self.stage(codec.encode_arguments(args, kwargs, wait_for_gpu=False))
        self.caller.cast(target, method, encoded)

    @property
    def caller(self) -> Caller:
        """What makes the calls; for those who wait in other ways than `call` does."""
        if self._mailbox is None:
            raise MisuseError(f"{self._name} has not been started")
        return self._caller

    def stage(self, encoded: codec.Encoded, broadcast: bool = False) -> codec.Encoded:
        """From any thread: a copy of `encoded`, whose originals may change afterwards. Raises `MisuseError` for more than any
        peer would accept. For `broadcast`, see `Transport.stage`."""
        body, buffers = encoded
        if len(buffers) > (most := LIMITS.record_buffers):
            what = f"{len(buffers)} tensors, arrays and other large parts, at most {most}"
            raise MisuseError(f"too large to be sent: {what}")
        return codec.Encoded(body, self._stager.stage(buffers, broadcast)) if buffers else encoded

    def admit(self, names: Sequence[str], size: int, timeout: float | None = None) -> None:
        """From any thread, before `size` bytes are sent to each of `names`: wait while one of them is
        behind with what it was sent. Not where waiting would be wrong: on a thread that runs an
        asyncio loop, and in a handler. Says after ten seconds what it waits for. Raises `Timeout`."""
        if current_handler.get() is None and asyncio._get_running_loop() is None:
            wait_for_room(self.mailbox, self.caller.routes, names, size, timeout)

    def check_room_for_cast(self, names: Sequence[str], method: str) -> None:
        """Raise `Full` if an async handler casts to somebody who is behind with what it was sent.

        Such a handler cannot wait in `admit`, and no answer would ever slow it down.
        """
        if current_handler.get() is None or not user_loop.is_running_here():
            return
        behind = self.caller.routes.full(names)
        if behind:
            raise Full(f"{behind[0]}.{method}(): {behind[0]} is behind with what it was sent")

    def mark_dead(self, peer: str, cause: str) -> None:
        """The process `peer` is dead, says the control plane: calls to it fail now, with `PeerLostError`;
        calls from it are cancelled."""
        self.caller.mark_dead(peer, cause)
        self._serving.gone(peer)
        for mourner in self._mourners:
            mourner(peer, cause)

    def fence(self, peer: str) -> None:
        """Refuse all calls of a process that was declared lost, also those that wait here."""
        is_news = self._fence.add(peer)
        if is_news and self._mailbox is not None:
            self._serving.drop_calls_of_lost()

    def add_death_callback(self, mourner: Callable[[str, str], None]) -> None:
        """Call `mourner(peer, cause)` on the loop for each process that `lose` is told of. From any thread."""
        self._mourners.append(mourner)

    # -- exporting ----------------------------------------------------------------------------

    def export_function(self, function: Callable[..., Any]) -> None:
        """Expose an `@rpc` function under its own name."""
        method = get_rpc_options(function)
        if method is None:
            raise MisuseError(
                f"{function!r} is not marked with @rpc; give it a name: export(name, f)"
            )
        self.export(method.name, function)

    def export_instance(self, namespace: str | None, instance: object) -> None:
        """Expose every `@rpc` method of `instance`, as "namespace.method" (or "method")."""
        methods = find_rpc_methods(type(instance))
        if not methods:
            raise MisuseError(f"{type(instance).__qualname__} has no method marked with @rpc")
        for attribute, method in methods.items():
            name = f"{namespace}.{method.name}" if namespace else method.name
            self.export(name, getattr(instance, attribute), said=method)

    # -- the receiver of the transport --------------------------------------------------------

    def on_record(self, link: Link, record: Record) -> None:
        """See `transport.base.Receiver`."""
        try:
            message = messages.decode(record)
        except WireError as error:
            self._reject(link, error)
            return
        if isinstance(message, messages.CallRecord):
            self._serving.call(link, message)
        elif isinstance(message, messages.CancelRecord):
            self._serving.cancel(link, message)
        elif isinstance(message, messages.LostRecord):
            self.fence(message.peer)
        else:
            self._caller.received(link, message)

    def is_relayed(self, header: bytes) -> bool:
        """See `transport.base.Receiver`."""
        return messages.is_call_of(header, RELAY)

    def on_link_lost(self, link: Link, reason: str) -> None:
        """See `transport.base.Receiver`."""
        if link.outbound:
            self._caller.on_link_lost(link, reason)
        else:
            self._serving.lost(link)

    def _reject(self, link: Link, error: WireError) -> None:
        self._rejected[error.reason] += 1
        logger.warning("the link to %s is ended: %s", link.peer, error)
        link.close()
        self.on_link_lost(link, f"it sent what is not our protocol: {error}")

    # -- inside -------------------------------------------------------------------------------

    def _connect(self, address: PeerAddress, traffic_class: TrafficClass) -> Link:
        if address.peer == self.peer:
            return self._to_self
        return self._transport.connect(address.peer, address.address, traffic_class)

    def statistics(self) -> EndpointStatistics:
        """What went through here, and what is under way."""
        caller, handlers = self.caller, self._serving
        return EndpointStatistics(
            calls_out=caller.sent,
            calls_in=handlers.received,
            outstanding=caller.outstanding(),
            running=handlers.running(),
            queued=handlers.waiting(),
            late_answers=caller.late,
            errors_out=caller.errors,
            errors_in=handlers.errors,
            rejected=dict(self._rejected),
            unsent_bytes=caller.routes.unsent() + handlers.unsent(),
        )


async def _ping() -> None:
    """Answers."""
