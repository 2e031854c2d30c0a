"""Run a coroutine on a thread and an event loop of its own.

Sync functions of the runtime use this instead of `asyncio.run`, because their caller may be inside
a running loop, as every cell of a notebook is.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from runtime.base.concurrency import futures
from runtime.base.concurrency.executors import DaemonExecutor
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.concurrency.threads import ThreadRunner, start_daemon
from runtime.errors import Closed, RuntimeFault

_EXECUTOR_THREADS = 16
_CANCEL_TIMEOUT_S = 1.0
"""How long the tasks that are left on a loop get to clean up before it is closed."""


class LoopThread[T]:
    """A daemon thread whose event loop runs one main coroutine, and ends with it."""

    def __init__(self, work: Coroutine[Any, Any, T], name: str) -> None:
        """Start the thread, with `work` as its main coroutine."""
        self._loop = asyncio.SelectorEventLoop()
        self._loop.set_default_executor(LoopExecutor())
        # Run the task in an empty context. With a copy of the caller's context, a notebook would
        # show all of the task's later output in the caller's cell.
        self._task = self._loop.create_task(work, name=name, context=Context())
        self.future: futures.SafeFuture[T] = futures.SafeFuture()
        """The main coroutine's result, set once the loop is closed. Only `cancel` cancels it."""
        self.future.set_running_or_notify_cancel()
        start_daemon(name, self._run_loop)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Run `function` on the loop, unless the loop has ended."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function)

    def submit(self, work: Coroutine[Any, Any, Any]) -> futures.SafeFuture[Any]:
        """Run another coroutine on the loop. It is cancelled when the main one ends."""
        return futures.submit(work, self._loop)

    def cancel(self) -> None:
        """Cancel the main coroutine, and wait until it has cleaned up."""
        self.call_soon(self._task.cancel)
        # A finalizer may call this on the loop's own thread, which cannot wait for itself.
        if find_running_loop() is not self._loop:
            self.future.exception()

    def result(self) -> T:
        """Wait for the main coroutine's result. Interrupting the wait cancels the coroutine."""
        try:
            return self.future.result()
        except RuntimeFault as error:
            # Drop the traceback, since the frames of the event loop tell the user nothing.
            raise error.with_traceback(None) from error.__cause__
        finally:
            self.cancel()

    def _run_loop(self) -> None:
        """Run the loop until the main coroutine has ended, close it, and settle `future`."""
        with contextlib.closing(self._loop):
            self._loop.run_until_complete(asyncio.wait({self._task}))
            cancel_remaining_tasks(self._loop)
        if self._task.cancelled():
            self.future.set_exception(Closed(f"{self._task.get_name()} was cancelled"))
        elif self._task.exception() is not None:
            self.future.set_exception(self._task.exception())
        else:
            self.future.set_result(self._task.result())


class LoopExecutor(DaemonExecutor):
    """The default executor of a loop on a daemon thread. Its threads end with the loop."""

    def __init__(self) -> None:
        self._runner = ThreadRunner("runtime-peer-pool", threads=_EXECUTOR_THREADS)
        super().__init__(self._runner.submit)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Drop the queued work, and let the threads end without waiting for them."""
        self._runner.stop()


def cancel_remaining_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the tasks of a loop that has stopped, since other threads may be waiting for them."""

    async def cancel_all() -> None:
        # Let the loop run once first, so that the coroutines that have just been submitted become
        # tasks, and are cancelled too.
        await asyncio.sleep(0)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=_CANCEL_TIMEOUT_S)

    with contextlib.suppress(SystemExit, KeyboardInterrupt):
        loop.run_until_complete(cancel_all())
