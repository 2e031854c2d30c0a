"""The executor of the runtime's event loops, which runs `asyncio.to_thread`."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from runtime.base import gpu

T = TypeVar("T")


class DaemonExecutor(ThreadPoolExecutor):
    """Runs functions on the process's GPU, on the daemon threads that `run_on_thread` leads to.

    The usual executor refuses to work once the interpreter has begun to exit, and a function that
    hangs in it keeps the process alive. asyncio accepts only subclasses of it.
    """

    def __init__(self, run_on_thread: Callable[[Callable[[], None]], None]) -> None:
        super().__init__(1)
        self._run_on_thread = run_on_thread

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()

        def work() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                gpu.apply_to_thread()
                result = fn(*args, **kwargs)
            except BaseException as error:  # noqa: BLE001 - it is the result
                future.set_exception(error)
            else:
                future.set_result(result)

        self._run_on_thread(work)
        return future
