"""Let other threads and loops wait for work on the peer loop, the runtime's own event loop.

A thread calls `run_blocking`, and async code awaits `run_async`. Whatever ends such a wait early,
be it Ctrl-C or the cancellation of a task, also cancels the work. Blocking on the peer loop's own
thread would be a deadlock, so it is refused, and always in the same words.

A cancellation is handed to the loop before anything else is done, so that a signal cannot leave it
half finished.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Coroutine
from typing import Any

from runtime.base.concurrency import futures
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.errors import Closed, MisuseError

CLOSED_MESSAGE = "the runtime of this process was closed meanwhile"


def refuse_blocking(loop: asyncio.AbstractEventLoop, what: str, instead: str) -> None:
    """Raise `MisuseError` if the calling thread runs `loop`.

    `what` names the blocking operation, and `instead` is the code to write in its place.
    """
    if find_running_loop() is loop:
        raise build_refusal(what, instead)


def build_refusal(what: str, instead: str) -> MisuseError:
    """Build the error for a blocking operation on the peer loop's thread."""
    return MisuseError(f"{what} would block the runtime's own loop: use {instead} there")


def run_blocking[T](
    work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, what: str, instead: str
) -> T:
    """Run `work` on `loop`, block until it has ended, and return its result.

    Raise `MisuseError` on the loop's own thread (see `refuse_blocking`), and `Closed` if the loop
    ends before the work does.
    """
    if find_running_loop() is loop:
        work.close()
        raise build_refusal(what, instead)
    _check_loop_open(loop, work)
    try:
        return futures.run(work, loop)
    except concurrent.futures.CancelledError:
        raise Closed(CLOSED_MESSAGE) from None


async def run_async[T](work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    """Run `work` on `loop` and return its result. The caller may be on any loop, also on that one.

    Raise `Closed` if the loop ends before the work does.
    """
    if asyncio.get_running_loop() is loop:
        return await work
    _check_loop_open(loop, work)
    try:
        return await asyncio.wrap_future(futures.submit(work, loop))
    except asyncio.CancelledError:
        # If nobody has cancelled the calling task, then `loop` has cancelled the work as it closed.
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise Closed(CLOSED_MESSAGE) from None


def submit[T](
    work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop
) -> futures.SafeFuture[T]:
    """Start `work` on `loop` from any thread. Raise `Closed` if the loop has been closed."""
    try:
        return futures.submit(work, loop)
    except RuntimeError:
        raise Closed(CLOSED_MESSAGE) from None


def wait_or_cancel[T](future: concurrent.futures.Future[T], timeout: float | None = None) -> T:
    """Return the result of work that has been started already.

    A timeout or an interruption cancels `future`. Call `refuse_blocking` before starting the work.
    """
    try:
        return future.result(timeout)
    except BaseException:
        future.cancel()
        raise
    finally:
        # Delete `future` to avoid a reference cycle. The future holds its error, whose traceback
        # holds this frame.
        del future


def _check_loop_open(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> None:
    """Discard `work` and raise `Closed` if `loop` can no longer run it."""
    if loop.is_closed():
        work.close()
        raise Closed(CLOSED_MESSAGE)
