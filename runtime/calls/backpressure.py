"""Where threads wait while the processes that they call are behind: so memory of both sides stays bounded.

What a thread sends goes to the loop by the mailbox, and is counted there. So that a quick thread cannot fill the
mailbox before anything is counted, it waits while that holds a lot.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from runtime.calls.future import Future
from runtime.calls.mailbox import Mailbox
from runtime.calls.routes import Routes
from runtime.errors import Timeout

AHEAD_BYTES = 1024**2
"""So much, as calls of one size, may be on its way to the loop."""


def wait_for_room(
    mailbox: Mailbox, routes: Routes, names: Sequence[str], size: int, timeout: float | None
) -> None:
    """See `Endpoint.admit`."""

    def told() -> str:
        who = ", ".join(routes.full(names)[:8]) or "nobody"
        return f"room for {size} bytes: {who} behind with what was sent before"

    begun = time.monotonic()
    behind = mailbox.waiting() * size * len(names) > AHEAD_BYTES
    while behind or routes.full(names):
        behind = False
        room = Future[None](mailbox, (), told, lambda _: None)
        mailbox.post(routes.when_room, names, room.settle)
        waited = time.monotonic() - begun
        try:
            room.result(None if timeout is None else max(0.0, timeout - waited))
        except Timeout:
            text = f"nothing was sent within {timeout:g} s: no {told()}"
            raise Timeout(text, time.monotonic() - begun) from None
