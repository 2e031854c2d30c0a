"""Keep new weights out of the model while requests still compute with the old ones."""

from __future__ import annotations

import time
from collections import Counter

from runtime.base import waits
from runtime.base.wait_records import OpenWait
from runtime.calls.incoming import IncomingCall
from runtime.errors import Timeout
from runtime.weights.update_waits import UpdateWaiter

_POLL_INTERVAL_S = 0.002
_PATIENCE_S = 5.0
"""How long readers are awaited in a program whose calls of `update` have never overlapped.

Such a program may have a lock of its own, which the updating request holds and a reader waits for.
"""


class ModelReaders:
    """The handlers that have called `update`. Each reads the model until it ends or calls again.

    One thread at a time may call `enter` and `leave`. The handler None stands for other code.
    """

    def __init__(self, name: str) -> None:
        self._subject = f"the requests that use the weights {name!r}"
        self._handlers: set[IncomingCall] = set()
        self._prune_above = 0
        self._update_calls = Counter[IncomingCall | None]()
        """How many calls of `update` each handler is in."""
        self._have_calls_overlapped = False
        self._has_lost_patience = False

    def enter(self, handler: IncomingCall | None) -> None:
        self._have_calls_overlapped |= bool(self._update_calls)
        self._update_calls[handler] += 1
        if handler is not None:
            self._handlers.add(handler)
        if len(self._handlers) > self._prune_above:
            self._handlers = {each for each in self._handlers if each.is_handler_running}
            self._prune_above = 2 * len(self._handlers)

    def leave(self, handler: IncomingCall | None) -> None:
        self._update_calls[handler] -= 1
        if not self._update_calls[handler]:
            del self._update_calls[handler]

    def are_reading(self) -> bool:
        """Return whether an update has to wait before it writes."""
        if self._has_lost_patience and not self._have_calls_overlapped:
            return False
        return any(
            handler.is_handler_running and handler not in self._update_calls
            for handler in self._handlers.copy()
        )

    def wait(self, waiter: UpdateWaiter) -> None:
        """Wait until an update may write."""
        started_at = time.monotonic()
        with waits.Wait(lambda: [OpenWait("other", self._subject)]):
            while self.are_reading():
                if waiter.seconds_left == 0:
                    reason = f"timed out after {waiter.waited_s:.1f} s: waiting for {self._subject}"
                    raise Timeout(reason, waiter.waited_s)
                waiter.sleep(_POLL_INTERVAL_S)
                waiter.check_give_way()
                waited_s = time.monotonic() - started_at
                self._has_lost_patience |= waited_s > _PATIENCE_S
