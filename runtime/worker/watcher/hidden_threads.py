"""Start threads that the user's program does not notice.

Programs join or count all of `threading.enumerate()`, and tracers follow every `Thread`. A thread
that `_thread` has started is known to neither. Like a daemon, it does not delay the exit.
"""

from __future__ import annotations

import signal
import threading
from _thread import allocate_lock, get_ident, start_new_thread
from collections.abc import Callable
from queue import SimpleQueue

from runtime.base.private_names import PYTHON, Feature

_FAULT_SIGNALS = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGABRT}
"""The signals of a thread's own crash. If they were blocked, `faulthandler` could not report it."""
BLOCKABLE_SIGNALS = signal.valid_signals() - _FAULT_SIGNALS

_HIDING = Feature(
    "hiding the runtime's threads", PYTHON, "threading.enumerate() may list some, which never end"
)


class HiddenThread:
    """A thread that `threading` does not list, and that leaves all signals to the other threads."""

    def __init__(self, function: Callable[[], None]) -> None:
        """Start `function` on the thread. Raises `RuntimeError` if no thread can be started."""
        self._running = allocate_lock()
        self._running.acquire()
        # Block signals while starting the thread. It inherits the mask, and so cannot receive a
        # signal even for a moment.
        own_mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKABLE_SIGNALS)
        try:
            start_new_thread(self._run, (function,))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, own_mask)

    @property
    def is_alive(self) -> bool:
        """Return whether the function is still running."""
        return self._running.locked()

    def join(self, timeout: float) -> None:
        """Wait until the function has returned, for at most `timeout` seconds."""
        if self._running.acquire(timeout=timeout):
            self._running.release()

    def _run(self, function: Callable[[], None]) -> None:
        try:
            function()
        finally:
            hide_again()
            self._running.release()


class LastingThread(HiddenThread):
    """A hidden thread that runs one function after another, until `finish`."""

    def __init__(self, function: Callable[[], None]) -> None:
        """Start the thread with a first function. Raises `RuntimeError` as `HiddenThread` does."""
        self.is_busy = False
        self._functions: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.submit(function)
        super().__init__(self._run_functions)

    def submit(self, function: Callable[[], None]) -> None:
        """Run `function` on the thread, which must not be busy."""
        self.is_busy = True
        self._functions.put(function)

    def finish(self) -> None:
        """End the thread after its current function."""
        self._functions.put(None)

    def _run_functions(self) -> None:
        # If a function raises, the thread ends with `is_busy` still set, so that nobody gives it
        # another function.
        while (function := self._functions.get()) is not None:
            function()
            hide_again()
            self.is_busy = False


def hide_again() -> None:
    """Take the calling hidden thread out of `threading.enumerate()`.

    `threading.current_thread()` puts it there. Logging calls that, and so may any finalizer that
    the garbage collector happens to run on this thread.
    """
    if _HIDING.finds(threading, "_active"):
        threading._active.pop(get_ident(), None)  # type: ignore[attr-defined]
