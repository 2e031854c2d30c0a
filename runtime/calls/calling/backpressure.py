"""Block a thread while the processes that it calls are behind, so that memory stays bounded.

A thread's calls travel through the mailbox, and count against the send window only once they have
reached the peer loop. So a thread also waits while the mailbox holds a lot, or a quick one could
fill it before anything is counted.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from runtime.base.wait_records import OpenWait
from runtime.calls.calling.awaited import list_awaited_windows
from runtime.calls.calling.routes import RouteTable
from runtime.calls.future import Future
from runtime.calls.loops.mailbox import Mailbox
from runtime.errors import Timeout

MAX_MAILBOX_BYTES = 1024**2
"""The limit for the calls in the mailbox. Each is assumed to be as large as the next one."""

_MAX_NAMED_CALLEES = 8
"""The description of a wait names at most this many callees."""


def wait_for_window(
    mailbox: Mailbox, routes: RouteTable, names: Sequence[str], size: int, timeout: float | None
) -> None:
    """Block until `size` bytes may be sent to each of the actors `names`, or raise `Timeout`."""

    def describe() -> str:
        callees = ", ".join(routes.list_full(names)[:_MAX_NAMED_CALLEES]) or "nobody"
        return f"room for {size} bytes: {callees} behind with what was sent before"

    def list_awaited() -> list[OpenWait]:
        return list_awaited_windows(routes.list_full(names))

    started_at = time.monotonic()
    is_mailbox_full = mailbox.count_pending() * size * len(names) > MAX_MAILBOX_BYTES
    while is_mailbox_full or routes.list_full(names):
        # Wait for the mailbox only once. Our request below queues behind everything that is in the
        # mailbox, so all of that has been delivered when the answer comes.
        is_mailbox_full = False
        window_opened = Future[None](mailbox, (), describe, lambda _: None, list_awaited)
        mailbox.post(routes.add_window_callback, names, window_opened.settle)

        seconds_left = None
        if timeout is not None:
            seconds_left = max(0.0, started_at + timeout - time.monotonic())
        try:
            window_opened.result(seconds_left)
        except Timeout:
            text = f"nothing was sent within {timeout:g} s: no {describe()}"
            raise Timeout(text, time.monotonic() - started_at) from None
