"""Let a replica's asynchronous calls reach each service in their order, from a thread each.

The calls enter the interceptors in order, pass through them at the same time, and are then sent in
order. An interceptor may hold one call until a later one is answered, as a lock can. So a call
waits only for a while for those that the interceptors still hold.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_PATIENCE_S = 2.0

_current_turn = ContextVar["CallTurn | None"]("current_turn", default=None)


class CallTurn:
    """The place of a call behind the `earlier` ones to its service that were not sent yet."""

    def __init__(self, service: str, earlier: list[CallTurn], may_be_held: bool) -> None:
        self.service = service
        self._earlier = earlier
        self._may_be_held = may_be_held
        self._has_begun = threading.Event()
        self._is_ready = threading.Event()
        """Set once the call has passed the interceptors."""
        self.is_over = threading.Event()
        """Set once later calls need not wait for this one."""

    @contextmanager
    def begin(self) -> Iterator[None]:
        """Make the call on this thread, once the earlier calls have begun."""
        for earlier in self._earlier:
            earlier._has_begun.wait()
        token = _current_turn.set(self)
        self._has_begun.set()
        try:
            yield
        finally:
            _current_turn.reset(token)
            self.end()

    def wait_for_earlier(self) -> None:
        """Wait until the earlier calls are sent, or have been held for too long."""
        self._is_ready.set()
        deadline = time.monotonic() + _PATIENCE_S
        for earlier in self._earlier:
            timeout = max(deadline - time.monotonic(), 0) if self._may_be_held else None
            if not earlier._is_ready.wait(timeout):
                earlier.is_over.set()
            earlier.is_over.wait()

    def end(self) -> None:
        self._earlier = []  # Otherwise each turn would keep all before it alive.
        self._has_begun.set()
        self._is_ready.set()
        self.is_over.set()


class CallOrder:
    """The turns of one replica. `may_be_held` says whether code of the user's sees its calls."""

    def __init__(self, may_be_held: bool) -> None:
        self._may_be_held = may_be_held
        self._turns: list[CallTurn] = []
        self._lock = threading.Lock()

    def add_turn(self, service: str) -> CallTurn:
        """Give a new asynchronous call its place."""
        with self._lock:
            self._turns = [turn for turn in self._turns if not turn.is_over.is_set()]
            turn = self._make_turn(service)
            self._turns.append(turn)
        return turn

    def wait_until_sent(self, service: str) -> None:
        """Hold back a synchronous call until the asynchronous ones before it are sent."""
        is_made_by_interceptor = _current_turn.get() is not None
        if self._turns and not is_made_by_interceptor:
            self._make_turn(service).wait_for_earlier()

    def close(self) -> None:
        """End all waits, since calls that have no thread yet will never begin."""
        for turn in self._turns:
            turn.end()

    def _make_turn(self, service: str) -> CallTurn:
        earlier = [turn for turn in self._turns if turn.service == service]
        return CallTurn(service, earlier, self._may_be_held)


@contextmanager
def send_in_order(service: str) -> Iterator[None]:
    """Wait until this thread's call is the next for `service`, and hold back later ones."""
    turn = _current_turn.get()
    if turn is None or turn.service != service:
        yield
        return
    turn.wait_for_earlier()
    try:
        yield
    finally:
        turn.end()
