"""Find deadlocks among sync handlers that wait for each other.

The sync handlers of a process run one at a time. A call never starts if it queues behind a handler
that waits, perhaps through other processes, for this very call.

Such cycles are found by edge chasing. While a sync handler waits and other calls queue behind it,
its process repeatedly sends a *probe* along the calls that it waits for. Each process forwards the
probe along the calls that its own handler waits for. If the probe reaches a call that queues behind
the *initiator*, the handler that sent it first, that call fails with the names of the whole cycle.
The probe carries its path, so no process keeps any state for it.

A chain of callers in each call would be simpler. But it would refuse a handler that calls back
without waiting, and would miss two chains that cross.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.calls.calling.caller import Caller
from runtime.calls.handlers.incoming import CLOSED, RUNNING, ConcurrencyLimit, IncomingCall
from runtime.calls.loops.mailbox import Mailbox
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import CallOptions, OutgoingCall
from runtime.errors import MisuseError
from runtime.wire.codec import encode_arguments

PROBE_METHOD = RESERVED_PREFIX + "waits"
"""The method that receives probes."""

FIRST_PROBE_DELAY_S = 0.1
"""How long a handler waits before its first probe is sent. Each further delay is twice as long."""

MAX_PROBE_DELAY_S = 2.0
"""The longest delay between two probes."""

MAX_PROBE_PATH_LENGTH = 50
"""A probe is dropped after it has passed this many handlers."""

_MAX_HANDLER_NAME_LENGTH = 200
"""The name of a handler in a probe's path is cut to this many characters."""


class CycleDetector:
    """Finds deadlocks among sync handlers, by sending probes along the calls that they wait for.

    Each process has one. It runs on the peer loop.
    """

    def __init__(
        self,
        owner: str,
        sync_limit: ConcurrencyLimit,
        caller: Caller,
        mailbox: Mailbox,
        fail: Callable[[IncomingCall, MisuseError], None],
    ) -> None:
        """Watch the handlers that run under `sync_limit`, and call `fail` for a deadlocked call."""
        self._actor_name = owner
        self._sync_limit = sync_limit
        self._caller = caller
        self._fail_call = fail
        self._mailbox = mailbox
        self._loop = mailbox.loop
        self._timer: asyncio.TimerHandle | None = None

    def on_wait(self, call: IncomingCall) -> None:
        """Start to watch a handler that has begun to wait. Any thread may call this."""
        if call.limit is self._sync_limit:
            self._mailbox.run(self._start_watching_handler, call)

    def on_probe(self, call: IncomingCall, initiator: str, path: list[str]) -> None:
        """Handle a deadlock probe that has reached `call`: fail the call, or forward the probe.

        The call is deadlocked if it queues behind `initiator`, the handler that first sent the
        probe. `path` names the handlers that the probe has passed.
        """
        # Find the handler that this call waits for: its own if it runs, or else the one ahead of it
        # in the queue. If several handlers run at once, there is no single blocker, since any of
        # them may free a slot.
        blocker = None
        if call.state == RUNNING:
            blocker = call
        elif call.limit is not None and call.limit.max_running == 1 and len(call.limit):
            blocker = call.limit.holder
        if blocker is None or call.state == CLOSED or len(path) > MAX_PROBE_PATH_LENGTH:
            return

        name = self._format_handler_name(call)
        is_queued = blocker is not call
        if is_queued and _make_global_call_id(blocker) == initiator and call in self._sync_limit:
            cycle = " -> ".join([*path, name])
            reason = (
                f"a cycle of plain handlers that wait for each other: {cycle}; plain handlers run "
                "one at a time, so none of these can go on. Make one of them `async def`, or let "
                "it return before it calls"
            )
            self._fail_call(call, MisuseError(reason))
            return
        if is_queued:
            name += f" (queued behind {self._format_handler_name(blocker)})"
        self._send_probes(blocker, initiator, [*path, name])

    def close(self) -> None:
        """Stop sending deadlock probes."""
        if self._timer is not None:
            self._timer.cancel()

    def _start_watching_handler(self, call: IncomingCall) -> None:
        if self._sync_limit.holder is call and self._timer is None:
            self._schedule_probe(call, FIRST_PROBE_DELAY_S)

    def _schedule_probe(self, call: IncomingCall, delay_s: float) -> None:
        self._timer = self._loop.call_later(delay_s, self._probe_if_still_waiting, call, delay_s)

    def _probe_if_still_waiting(self, call: IncomingCall, last_delay_s: float) -> None:
        """Send deadlock probes if the handler of `call` still waits while calls queue behind it."""
        self._timer = None
        holder = self._sync_limit.holder
        if holder is None or not holder.list_waits():
            return
        if holder is not call:
            # Another handler is running by now. It has not waited for long, so start over with the
            # first delay.
            self._schedule_probe(holder, FIRST_PROBE_DELAY_S)
            return
        if len(self._sync_limit):
            self._send_probes(call, _make_global_call_id(call), [self._format_handler_name(call)])
        self._schedule_probe(call, min(2 * last_delay_s, MAX_PROBE_DELAY_S))

    def _send_probes(self, handler: IncomingCall, initiator: str, path: list[str]) -> None:
        """Send a deadlock probe along each unanswered call that `handler` waits for."""
        for calls in handler.list_waits():
            for awaited in list(calls):
                if awaited.link is not None and awaited.callback is not None:
                    probe = encode_arguments([initiator, path, awaited.id])
                    options = CallOptions(parent=handler)
                    self._caller.call(awaited.target, PROBE_METHOD, probe, _ignore_answer, options)

    def _format_handler_name(self, call: IncomingCall) -> str:
        return f"{self._actor_name}.{call.method.name}"[:_MAX_HANDLER_NAME_LENGTH]


def _ignore_answer(call: OutgoingCall, value: object, error: Exception | None) -> None:
    """Drop the answer to a probe. A probe that is lost is sent again while the handler waits."""


def _make_global_call_id(call: IncomingCall) -> str:
    """Return an id for `call` that is unique in the job, since no caller uses a call id twice."""
    return f"{call.link.peer} {call.id}"
