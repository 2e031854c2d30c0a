"""Let `concurrent.futures.wait` and `as_completed` wait for a `SafeFuture`, without any lock.

Those functions call no method of a future. They acquire its `_condition`, read its `_state`, append
a *waiter* to its `_waiters`, release the condition, and then wait for the waiter's `event`. They
expect whoever settles the future to take the same condition, and the waiter's own locks.

An event loop must wait for none of those locks. So acquiring the condition only freezes the state
that this thread sees. And the waiter gets an event of ours, to which the settling thread hands the
future. The waiting thread then tells the waiter itself.
"""

from __future__ import annotations

import concurrent.futures
import math
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable
from threading import get_ident
from typing import Any

from runtime.base.concurrency.wakeup import Wakeup
from runtime.base.private_names import PYTHON, Feature
from runtime.base.wait_records import OpenWait, unite_workers
from runtime.base.waits import Wait

_SAFE_STANDARD_WAITS = Feature(
    "guarding concurrent.futures.wait and as_completed",
    PYTHON,
    "Ctrl-C during such a wait can stall the process, and reports of hangs do not name the wait",
)

_standard: Any = sys.modules[concurrent.futures.Future.__module__]


def _check_standard_waits() -> bool:
    """Return whether `concurrent.futures` waits in the way that this module joins in."""
    finds = _SAFE_STANDARD_WAITS.finds
    return (
        finds(concurrent.futures.Future(), "_condition", "_state", "_waiters")
        and finds(_standard, "PENDING", "FINISHED", "CANCELLED_AND_NOTIFIED", "_Waiter")
        and finds(_standard._Waiter(), "add_result", "add_exception", "add_cancelled", "event")
    )


ARE_KNOWN = _check_standard_waits()


def get_state(future: Any) -> Any:
    """Return the `_state` of a `SafeFuture`, as this thread has frozen it or else as it is."""
    frozen_states = future._decisions.get(get_ident())
    return frozen_states[-1] if frozen_states else _find_current_state(future)


def _find_current_state(future: Any) -> Any:
    if not future.done():
        return _standard.PENDING
    return _standard.CANCELLED_AND_NOTIFIED if future.cancelled() else _standard.FINISHED


class StandardView:
    """Stands for both the `_condition` and the `_waiters` of a `SafeFuture`."""

    __slots__ = ("_future",)

    def __init__(self, future: Any) -> None:
        self._future = future

    def acquire(self) -> None:
        """Keep the state that this thread sees as it is now, until `release`."""
        # Keep a stack, since a signal handler may wait for the same future in the middle of a wait.
        future = self._future
        frozen_states = future._decisions.setdefault(get_ident(), [])
        frozen_states += [_find_current_state(future)]

    def release(self) -> None:
        self._future._decisions[get_ident()].pop()

    # The two functions use `with` only around `remove`, which needs no frozen state.

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def append(self, waiter: Any) -> None:
        """Have `waiter` told of the outcome, unless it has seen that in the state."""
        future = self._future
        if get_state(future) != _standard.PENDING:
            return
        # Nobody can have set the standard event yet, since the conditions of all futures are held.
        if type(waiter.event) is not _WaiterEvent:
            waiter.event = _WaiterEvent(waiter)
        waiter.event.watch(future)

    def remove(self, waiter: Any) -> None:
        """Undo `append`."""
        if type(waiter.event) is _WaiterEvent:
            waiter.event.forget(self._future)


class _WaiterEvent:
    """Replaces the `threading.Event` of one waiter. Standard futures in the same wait set it."""

    def __init__(self, waiter: Any) -> None:
        # Refer to the waiter weakly, since a cycle would keep the results that it has collected.
        self._waiter = weakref.proxy(waiter)
        self._is_set = False
        self._wakeup = Wakeup()
        self._untold: dict[Any, None] = {}
        """The futures of whose outcome the waiter does not know. Only its thread changes this."""
        self._settled = deque[Any]()
        self._wake = _make_wake_function(self._settled, self._wakeup)

    def watch(self, future: Any) -> None:
        self._untold[future] = None
        future._wake_functions.append(self._wake)
        if future.done():
            self._wake(future)

    def forget(self, future: Any) -> None:
        if future in self._untold:
            self._stop_watching(future)
            if isinstance(sys.exception(), TimeoutError):  # `as_completed` is raising it.
                future._note_timeout()

    def set(self) -> None:
        self._is_set = True
        self._wakeup.set()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        """Tell the waiter of the outcomes as they come, until it sets this event or time is up."""
        self._tell_waiter()
        if self._is_set or (timeout is not None and timeout <= 0):
            return self._is_set
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        with Wait(self._list_awaited, futures=self._untold):
            while not self._is_set and time.monotonic() < deadline:
                self._wakeup.wait(deadline - time.monotonic())
                self._tell_waiter()
        if not self._is_set:
            for future in self._untold:
                future._abandon_at_end()
        return self._is_set

    def _tell_waiter(self) -> None:
        waiter = self._waiter
        while self._settled:
            future = self._settled.popleft()
            if future not in self._untold:
                continue  # A future may wake its waiters more than once.
            self._stop_watching(future)
            if future.cancelled():
                waiter.add_cancelled(future)
            elif future._has_error():
                waiter.add_exception(future)
            else:
                waiter.add_result(future)

    def _stop_watching(self, future: Any) -> None:
        del self._untold[future]
        future._wake_functions.remove(self._wake)

    def _list_awaited(self) -> list[OpenWait]:
        pending = [future for future in list(self._untold) if not future.done()]
        return unite_workers(wait for future in pending for wait in future._list_awaited())


def _make_wake_function(settled: deque[Any], wakeup: Wakeup) -> Callable[[Any], None]:
    """Return what a future calls when it is done. A bound method would form a reference cycle."""

    def wake(future: Any) -> None:
        settled.append(future)
        wakeup.set()

    return wake
