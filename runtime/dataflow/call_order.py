"""Let a replica's asynchronous calls reach each service in their order, from a thread each.

An interceptor may hold a call until a later one is answered, as a lock can. So calls that pass an
interceptor have no order.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_current_turn = ContextVar["CallTurn | None"]("current_turn", default=None)


class CallTurn:
    """The place of a call behind the `earlier` ones to its service that were not sent yet."""

    def __init__(self, service: str, earlier: list[CallTurn]) -> None:
        self.service = service
        self._earlier = earlier
        self.is_over = threading.Event()
        """Set once later calls need not wait for this one."""

    @contextmanager
    def begin(self) -> Iterator[None]:
        """Make the call and run its callbacks on this thread."""
        token = _current_turn.set(self)
        try:
            yield
        finally:
            _current_turn.reset(token)
            self.end()

    def wait_for_earlier(self) -> None:
        """Wait until the earlier calls are sent."""
        for earlier in self._earlier:
            earlier.is_over.wait()

    def end(self) -> None:
        """Take this call out of the order: it waits for no other, and none waits for it."""
        # Drop the earlier calls' turns, or each turn would keep all earlier turns in memory.
        self._earlier = []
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
        # Do not wait if the call comes from an interceptor or a callback. That occupies one of the
        # threads for calls, and the earlier calls may be waiting for that thread.
        is_on_thread_of_call = _current_turn.get() is not None
        if self._turns and not is_on_thread_of_call:
            self._make_turn(service).wait_for_earlier()

    def close(self) -> None:
        """End all waits, since calls that have no thread yet will never begin."""
        for turn in self._turns:
            turn.end()

    def _make_turn(self, service: str) -> CallTurn:
        earlier = [turn for turn in self._turns if turn.service == service]
        return CallTurn(service, [] if self._may_be_held else earlier)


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
