"""Keep the user's handlers from beginning, as an in-flight update of weights must."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from runtime.calls.handlers.incoming import IncomingCall


class HandlerGate:
    """The gate that each handler passes on its own thread. Any thread may close it.

    A call counts as running before it looks at the gate. So whoever closes the gate and then lists
    the running calls misses none that has passed. `list_calls` returns at least those.
    """

    def __init__(self, list_calls: Callable[[], list[IncomingCall]]) -> None:
        self.closures: list[threading.Event] = []
        """One event for each `close` that is in effect. It is set when that ends."""
        self._list_calls = list_calls
        self._held: set[IncomingCall] = set()

    @contextmanager
    def close(self) -> Iterator[None]:
        """Hold back the handlers that would begin during a `with` block."""
        ended = threading.Event()
        self.closures.append(ended)
        try:
            yield
        finally:
            self.closures.remove(ended)
            ended.set()

    def pass_through(self, call: IncomingCall) -> None:
        """Block the thread of a user's handler while the gate is closed."""
        while call.method.options.is_users and (closures := self.closures.copy()):
            self._held.add(call)
            try:
                closures[0].wait()
            finally:
                self._held.remove(call)

    def list_running(self) -> set[IncomingCall]:
        """Return the calls of the user's handlers that have passed the gate, and not ended."""
        running = {call for call in self._list_calls() if call.is_handler_running}
        return {call for call in running if call.method.options.is_users} - self._held

    @property
    def holds_user_loop(self) -> bool:
        """Return whether an async handler stands at the gate, and with it its event loop."""
        return any(call.task is not None for call in self._held.copy())
