"""Provide the executor that runs `asyncio.to_thread` for the runtime's event loops."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from runtime.base import gpu
from runtime.base.concurrency.threads import call_and_settle_future


class DaemonExecutor(ThreadPoolExecutor):
    """Runs functions on daemon threads, and on the process's GPU.

    The usual executor refuses to work once the interpreter has begun to exit, and a function that
    hangs in it keeps the process alive. asyncio accepts only subclasses of it.
    """

    def __init__(self, submit_to_threads: Callable[[Callable[[], None]], None]) -> None:
        """Create an executor that hands each function to `submit_to_threads`."""
        super().__init__(1)
        self._submit_to_threads = submit_to_threads

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Start `fn(*args, **kwargs)`, and return the future of its result."""
        future: Future[T] = Future()

        def call_on_gpu() -> T:
            gpu.apply_to_thread()
            return fn(*args, **kwargs)

        def work() -> None:
            if future.set_running_or_notify_cancel():
                call_and_settle_future(future, call_on_gpu, ())

        self._submit_to_threads(work)
        return future
