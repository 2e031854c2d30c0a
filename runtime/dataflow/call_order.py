"""Let a replica's asynchronous calls reach each service in their order, from a thread each.

The calls enter the interceptors in order, pass through them at the same time, and are then sent in
order. An interceptor may hold one call until a later one is answered, as a lock can. So a call
waits only for a while for those that the interceptors still hold, and then overtakes them.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_MAX_PATIENCE_S = 1.0
_SHARE_OF_TIME_TO_LOSE = 0.05
"""How much of a replica's time may go into waits that end with overtaking."""

_current_turn = ContextVar["CallTurn | None"]("current_turn", default=None)


class _Patience:
    """How long a call waits for those that the interceptors hold.

    Behind a lock, nearly every such wait is in vain. So each one that is uses up the patience,
    which then grows back with time.
    """

    def __init__(self) -> None:
        self._used_up_at = -math.inf

    def compute_deadline(self) -> float:
        now = time.monotonic()
        regrown_s = (now - self._used_up_at) * _SHARE_OF_TIME_TO_LOSE
        return now + min(regrown_s, _MAX_PATIENCE_S)

    def use_up(self) -> None:
        self._used_up_at = time.monotonic()


class CallTurn:
    """The place of a call behind the `earlier` ones to its service that were not sent yet."""

    def __init__(self, service: str, earlier: list[CallTurn], patience: _Patience | None) -> None:
        self.service = service
        self._earlier = earlier
        self._patience = patience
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
        if self._patience is not None:
            self._overtake_held_calls(self._patience)
        for earlier in self._earlier:
            earlier.is_over.wait()

    def _overtake_held_calls(self, patience: _Patience) -> None:
        """End the turns of the earlier calls that do not pass the interceptors in time."""
        deadline = patience.compute_deadline()
        for earlier in self._earlier:
            if not earlier._is_ready.wait(max(deadline - time.monotonic(), 0)):
                patience.use_up()
                earlier.end()

    def end(self) -> None:
        """Take this call out of the order: it waits for no other, and none waits for it."""
        self._earlier = []  # Otherwise each turn would keep all before it alive.
        self._has_begun.set()
        self._is_ready.set()
        self.is_over.set()


class CallOrder:
    """The turns of one replica. `may_be_held` says whether code of the user's sees its calls."""

    def __init__(self, may_be_held: bool) -> None:
        self._patience = _Patience() if may_be_held else None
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
        return CallTurn(service, earlier, self._patience)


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
