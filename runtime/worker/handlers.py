"""Choose the thread on which a worker's sync `@rpc` handlers run."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from queue import SimpleQueue

from runtime.base.concurrency.threads import ThreadRunner

logger = logging.getLogger(__name__)


class HandlerRunner:
    """Runs sync handlers on the main thread if that has nothing else to do, else on another one.

    Which it is becomes known when the entry has been loaded, and the worker calls either `serve` or
    `use_own_thread`. Calls that arrive before that wait.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        """The handlers that wait for `serve`. A None ends `serve`."""
        self._own_thread: ThreadRunner | None = None

    def submit(self, work: Callable[[], None]) -> None:
        """Queue a handler. The node's loop calls this."""
        with self._lock:
            if self._own_thread is not None:
                self._own_thread.submit(work)
            else:
                self._queue.put(work)

    def use_own_thread(self) -> None:
        """Run handlers beside the main thread from now on, beginning with those that wait."""
        with self._lock:
            if self._own_thread is not None:
                return
            self._own_thread = ThreadRunner("runtime-handlers")
            while not self._queue.empty():
                work = self._queue.get()
                if work is not None:
                    self._own_thread.submit(work)

    def serve(self, after_each: Callable[[], None]) -> None:
        """Run handlers on the calling thread, up to those that were queued before `stop`."""
        # Imported late, since a script that makes no calls does not need it.
        from runtime.base import waits

        waits.main_thread.only_serves = True
        after_each()
        while (work := self._queue.get()) is not None:
            try:
                work()
            except SystemExit as error:
                logger.error(
                    "a handler raised SystemExit (%s), which its caller gets as an error",
                    error.code,
                )
            except Exception:
                logger.exception("a handler failed after it was answered")
            del work  # Free the arguments now, since the next call may not come for a long time.
            after_each()
        waits.main_thread.only_serves = False

    def stop(self) -> None:
        """Make `serve` return. A signal handler may call this."""
        self._queue.put(None)
