"""`call_any`: one call, made to the member that has the fewest of ours, and moved when that one is lost.

Among equals the members take turns. A call moves on only if it may run twice (`idempotent`), or had not
been sent; it is tried with each member at most once, all within the one deadline.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.calls import submit
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import OutgoingCall
from runtime.errors import PeerLostError, RemoteError


class Balanced:
    """One such call. `targets` in the order of their turn; `calls` holds the one that is under way."""

    def __init__(
        self,
        endpoint: Endpoint,
        targets: Sequence[str],
        request: submit.PreparedCall,
        future: Future[Any],
        calls: list[OutgoingCall],
    ) -> None:
        self._endpoint = endpoint
        self._left = list(targets)
        self._request = request
        self._future = future
        self._calls = calls
        self._clock = endpoint.mailbox.loop.time
        self._begun = self._clock()

    def start(self) -> None:
        """On the loop: call the member with the fewest calls of ours among those not tried yet."""
        target = min(self._left, key=self._endpoint.caller.load)
        self._left.remove(target)
        method, parcel, options = self._request
        if options.timeout is not None:
            left = options.timeout - (self._clock() - self._begun)
            options = options._replace(timeout=max(0.0, left))
        if self._left:  # another member is sooner there than its next start
            options = options._replace(retry=0)
        self._calls.clear()
        submit.start_call(
            self._endpoint,
            target,
            submit.PreparedCall(method, parcel, options),
            self._told,
            self._calls,
        )

    def _told(self, call: OutgoingCall, value: Any, error: Exception | None) -> None:
        """On the loop."""
        lost = isinstance(error, PeerLostError) and not isinstance(error, RemoteError)
        may_move = self._request[2].idempotent or call.link is None
        if lost and may_move and self._left and not self._future.done():
            self.start()
        else:
            self._future.settle(value, error)
