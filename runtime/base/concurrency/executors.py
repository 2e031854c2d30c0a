"""Provide the executor that runs `asyncio.to_thread` for the runtime's event loops."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from runtime.base import gpu

T = TypeVar("T")


class DaemonExecutor(ThreadPoolExecutor):
    """Runs functions on daemon threads, and on the process's GPU.

    The usual executor refuses to work once the interpreter has begun to exit, and a function that
    hangs in it keeps the process alive. asyncio accepts only subclasses of it.
    """

    def __init__(self, submit_to_threads: Callable[[Callable[[], None]], None]) -> None:
        """Create an executor that hands each function to `submit_to_threads`."""
        super().__init__(1)
        self._submit_to_threads = submit_to_threads

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Start `fn(*args, **kwargs)`, and return the future of its result."""
        future: Future[T] = Future()

        def work() -> None:
            """Call the function on the process's GPU, unless its future was cancelled."""
            if not future.set_running_or_notify_cancel():
                return
            try:
                gpu.apply_to_thread()
                result = fn(*args, **kwargs)
            except BaseException as error:  # noqa: BLE001 - it is the result
                future.set_exception(error)
            else:
                future.set_result(result)

        self._submit_to_threads(work)
        return future
