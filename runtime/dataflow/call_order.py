"""Let a replica's asynchronous calls reach each service in their order, from a thread each.

The calls enter the interceptors in order, pass through them at the same time, and are then sent in
order. An interceptor may hold one call until a later one is answered, as a lock can. So a call
waits only for a while for those that the interceptors still hold, and then overtakes them.

Behind a lock, that would happen again and again. So if most calls are held when one overtakes, the
next ones pass the interceptors in single file, and get the lock in their order.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from runtime.base.awake_clock import split_timeout

_PATIENCE_S = 1.0
_SINGLE_FILE_S = 20.0
"""How long calls stay in single file, which is slower if an interceptor only takes its time."""

_current_turn = ContextVar["CallTurn | None"]("current_turn", default=None)


class CallTurn:
    """The place of a call behind the `earlier` ones to its service that were not sent yet."""

    def __init__(self, service: str, earlier: list[CallTurn], order: CallOrder) -> None:
        self.service = service
        self._earlier = earlier
        self._order = order
        self._has_begun = threading.Event()
        self._is_ready = threading.Event()
        """Set once the call has passed the interceptors, or was overtaken."""
        self.is_over = threading.Event()
        """Set once later calls need not wait for this one."""

    @contextmanager
    def begin(self) -> Iterator[None]:
        """Make the call and run its callbacks on this thread, once the earlier calls have begun."""
        for earlier in self._earlier:
            earlier._has_begun.wait()
        if time.monotonic() < self._order.single_file_until:
            self._wait_for_held_calls()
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
        if self._order.may_be_held:
            held_calls = self._wait_for_held_calls()
            if held_calls and self._order.are_most_calls_held():
                self._order.single_file_until = time.monotonic() + _SINGLE_FILE_S
            for held in held_calls:
                held.end()
        for earlier in self._earlier:
            earlier.is_over.wait()

    def _wait_for_held_calls(self) -> list[CallTurn]:
        """Give the earlier calls a while to pass the interceptors. Return those that have not."""
        for step_s in split_timeout(_PATIENCE_S, time.monotonic):
            held = self._list_held_calls()
            if not held:
                break
            held[-1]._is_ready.wait(step_s)
        return self._list_held_calls()

    def _list_held_calls(self) -> list[CallTurn]:
        return [earlier for earlier in self._earlier if not earlier._is_ready.is_set()]

    def end(self) -> None:
        """Take this call out of the order: it waits for no other, and none waits for it."""
        self._earlier = []  # Otherwise each turn would keep all before it alive.
        self._has_begun.set()
        self._is_ready.set()
        self.is_over.set()


class CallOrder:
    """The turns of one replica. `may_be_held` says whether code of the user's sees its calls."""

    def __init__(self, may_be_held: bool) -> None:
        self.may_be_held = may_be_held
        self.single_file_until = -math.inf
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
        # An interceptor or a callback occupies a thread, which the other calls may be waiting for.
        is_on_thread_of_call = _current_turn.get() is not None
        if self._turns and not is_on_thread_of_call:
            self._make_turn(service).wait_for_earlier()

    def are_most_calls_held(self) -> bool:
        """Return whether the interceptors hold at least two thirds of the calls not yet sent."""
        unsent = [turn for turn in self._turns if not turn.is_over.is_set()]
        held_count = sum(not turn._is_ready.is_set() for turn in unsent)
        return 3 * held_count >= 2 * len(unsent)

    def close(self) -> None:
        """End all waits, since calls that have no thread yet will never begin."""
        for turn in self._turns:
            turn.end()

    def _make_turn(self, service: str) -> CallTurn:
        earlier = [turn for turn in self._turns if turn.service == service]
        return CallTurn(service, earlier, self)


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
