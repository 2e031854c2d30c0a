"""Finds plain handlers that wait for each other.

Plain handlers of a process run one at a time, so a call that queues behind one that waits for this very call would wait for ever.
While a plain handler waits and others queue behind it, its process asks, again and again, along the calls that it waits for:
each process passes the question on to what the asked handler waits for in turn. A question that comes back to a call which queues
behind the handler that it is about has found a cycle, and has the names of all on it. Nothing is kept for that on the way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.calls.caller import Caller
from runtime.calls.incoming import OVER, RUNNING, ConcurrencyLimit, IncomingCall
from runtime.calls.mailbox import Mailbox
from runtime.calls.method import RESERVED_PREFIX
from runtime.errors import MisuseError
from runtime.wire.codec import encode_arguments

ASK = RESERVED_PREFIX + "waits"

FIRST_S = 0.1
"""After so long a wait is asked about, and again after twice the time, up to `AGAIN_S`."""
AGAIN_S = 2.0
MOST_HANDLERS = 50
"""That a question passes."""


class CycleWatch:
    """Asks about the handlers of the lane `plain`. `fail` is told the queued call that can never start."""

    def __init__(
        self,
        owner: str,
        plain: ConcurrencyLimit,
        caller: Caller,
        mailbox: Mailbox,
        fail: Callable[[IncomingCall, MisuseError], None],
    ) -> None:
        self._owner, self._plain, self._caller, self._fail = owner, plain, caller, fail
        self._mailbox, self._loop = mailbox, mailbox.loop
        self._timer: asyncio.TimerHandle | None = None

    def blocked(self, call: IncomingCall) -> None:
        """From any thread: the handler of `call` has begun to wait."""
        if call.lane is self._plain:
            self._mailbox.run(self._blocked, call)

    def _blocked(self, call: IncomingCall) -> None:
        if self._plain.holder is call and self._timer is None:
            self._look_later(call, FIRST_S)

    def close(self) -> None:
        """Ask nothing more."""
        if self._timer is not None:
            self._timer.cancel()

    def _look_later(self, call: IncomingCall, wait_s: float) -> None:
        self._timer = self._loop.call_later(wait_s, self._look, call, wait_s)

    def _look(self, call: IncomingCall, waited_s: float) -> None:
        self._timer = None
        holder = self._plain.holder
        if holder is None or not holder.waits:
            return
        if holder is not call:  # it has not waited for long
            self._look_later(holder, FIRST_S)
            return
        if len(self._plain):
            self._ask(call, _token(call), [self._label(call)])
        self._look_later(call, min(2 * waited_s, AGAIN_S))

    def asked(self, call: IncomingCall, token: str, path: list[str]) -> None:
        """What does `call` wait for? `token`: whom the question is about; `path`: whom it has passed."""
        holder = call if call.state == RUNNING else call.lane.holder if call.lane else None
        if holder is None or call.state == OVER or len(path) > MOST_HANDLERS:
            return
        label = self._label(call)
        if holder is not call and _token(holder) == token and call in self._plain:
            cycle = " -> ".join([*path, label])
            reason = (
                f"a cycle of plain handlers that wait for each other: {cycle}; plain handlers run "
                "one at a time, so none of these can go on. Make one of them `async def`, or let it "
                "return before it calls"
            )
            self._fail(call, MisuseError(reason))
            return
        if holder is not call:
            label += f" (queued behind {self._label(holder)})"
        self._ask(holder, token, [*path, label])

    def _ask(self, handler: IncomingCall, token: str, path: list[str]) -> None:
        for calls in handler.waits:
            for awaited in list(calls):
                if awaited.link is not None and awaited.waiter is not None:
                    question = encode_arguments([token, path, awaited.id])
                    self._caller.cast(awaited.target, ASK, question, handler)

    def _label(self, call: IncomingCall) -> str:
        return f"{self._owner}.{call.exported.name}"[:200]


def _token(call: IncomingCall) -> str:
    """Tells handlers apart: no caller uses an id twice."""
    return f"{call.link.peer} {call.id}"
