"""Run background tasks so that each has an owner, and wait between retries.

Every background task belongs to a `Service`. A service is entered with `async with`, or opened by
`start` and ended by `close`. Subclasses add their own work in `_on_start` and `_on_close`. The base
class guarantees that no task outlives its service, that no task fails unseen, and that closing
takes a bounded time and may be asked for twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from random import Random
from types import TracebackType
from typing import Any, Self

from runtime.errors import Closed, MisuseError, RuntimeFault

logger = logging.getLogger(__name__)


class Service:
    """An object that owns background tasks, from `start` to `close`.

    `name` appears in logs and task names. `close_timeout` bounds, in seconds, the graceful part of
    `close`, and then again the wait for the cancelled tasks.

    When a task fails, the others are cancelled, and so is the body of the `async with` block. The
    error is logged, and is raised by `wait()` and by the block, but not by `close()`.
    """

    def __init__(self, name: str = "", *, close_timeout: float = 5.0) -> None:
        self._name = name or type(self).__name__
        self._close_timeout = close_timeout
        self._group: asyncio.TaskGroup | None = None
        self._runner: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stop: asyncio.Event | None = None
        self._finished: asyncio.Event | None = None
        self._error: BaseException | None = None
        self._closing = False
        self._with_block_task: asyncio.Task[Any] | None = None
        self._has_cancelled_with_block = False

    @property
    def running(self) -> bool:
        """Return whether the service has started, and has neither failed nor begun to close."""
        return self._group is not None and not self._closing and self._error is None

    async def start(self) -> None:
        """Start the service, unless it runs already. Raise `MisuseError` after `close`."""
        if self._closing:
            raise MisuseError(
                f"{self._name} was closed; make a new one instead of starting it again"
            )
        if self._runner is not None:
            return
        self._stop = asyncio.Event()
        self._finished = asyncio.Event()
        ready = asyncio.Event()
        self._runner = asyncio.get_running_loop().create_task(self._run(ready), name=self._name)
        try:
            await ready.wait()
            await self._on_start()
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """End the service gracefully, and then cancel the tasks that are left.

        Closing takes a bounded time and never raises a task's error. A second `close` waits for the
        first to finish.
        """
        if self._closing:
            if self._finished is not None:
                await self._finished.wait()
            return
        self._closing = True
        if self._runner is None or self._stop is None or self._finished is None:
            return
        try:
            async with asyncio.timeout(self._close_timeout) as limit:
                await self._on_close()
        except TimeoutError:
            if not limit.expired():
                raise
            # Log this only as information, since on a busy host it happens in every process. Code
            # that loses work through the timeout reports the loss itself.
            logger.info("%s did not close within %g s", self._name, self._close_timeout)
        finally:
            self._stop.set()
            try:
                await self._stop_tasks(self._runner)
            finally:
                self._finished.set()

    async def wait(self) -> None:
        """Wait until the service has ended. If a task has failed, raise its error."""
        if self._runner is None:
            return
        await asyncio.wait({self._runner})
        if self._error is not None:
            raise self._error

    async def __aenter__(self) -> Self:
        self._with_block_task = asyncio.current_task()
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        body = self._with_block_task
        self._with_block_task = None
        try:
            await self.close()
        finally:
            # `_fail` has cancelled the task of the `with` block, so undo that cancellation. If
            # somebody else has cancelled the task too, the `CancelledError` must propagate.
            was_cancelled_only_by_us = (
                self._has_cancelled_with_block and body is not None and body.uncancel() == 0
            )
        is_our_cancellation = was_cancelled_only_by_us and kind is asyncio.CancelledError
        if self._error is not None and (error is None or is_our_cancellation):
            raise self._error

    def spawn[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` as a task of this service. If it raises, the service fails."""
        return self._create_task(work, name, may_end=True)

    def serve[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` as long as the service runs. If it returns or raises, the service fails."""
        return self._create_task(work, name, may_end=False)

    def _create_task[T](
        self, work: Coroutine[Any, Any, T], name: str, may_end: bool
    ) -> asyncio.Task[T]:
        """Create a task in the group, or raise `Closed` if the service does not run."""
        if self._group is None or self._error is not None:
            work.close()
            raise Closed(f"{self._name} is not running; {name} cannot be started in it")
        full_name = f"{self._name}/{name}"
        task = self._group.create_task(
            self._supervise_task(work, full_name, may_end), name=full_name
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Close the coroutine explicitly. A task that is cancelled before its first step never
        # enters `work`, and Python would warn that it was never awaited.
        task.add_done_callback(lambda _: work.close())
        return task

    async def _supervise_task[T](self, work: Coroutine[Any, Any, T], name: str, may_end: bool) -> T:
        """Await `work`, and fail the service if it raises or ends when it should not."""
        try:
            result = await work
        except Exception as error:
            if not self._closing:
                self._fail(error, name)
            raise
        if not may_end and not self._closing:
            early = RuntimeFault(
                f"task {name} ended although it should run until its service closes"
            )
            self._fail(early, name)
            raise early
        return result

    def _fail(self, error: BaseException, name: str) -> None:
        """Record the first error of a task, and cancel the body of the `async with` block."""
        if self._error is not None:
            return
        logger.error("%s failed: %s: %s", name, type(error).__name__, error, exc_info=error)
        self._error = error
        if self._with_block_task is not None:
            self._has_cancelled_with_block = True
            self._with_block_task.cancel()

    async def _on_start(self) -> None:
        """Do the subclass's part of `start`. Tasks can be spawned here. An error closes the
        service.
        """

    async def _on_close(self) -> None:
        """Do the graceful part of `close`, while the tasks still run.

        It is cancelled after `close_timeout`. It is also called after a task has failed.
        """

    async def _run(self, ready: asyncio.Event) -> None:
        # The group is entered and left by this one task, so that start() and close() may be called
        # by different ones.
        """Hold the task group open until `close` asks to stop."""
        assert self._stop is not None
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                ready.set()
                await self._stop.wait()
                for task in self._tasks:
                    task.cancel()
        except* Exception as errors:  # noqa: BLE001 - the end of the line for errors of tasks
            # `_fail` has logged the error that ended the service. Errors that tasks raise while
            # they are cancelled are logged here, since nobody awaits those tasks any more.
            for error in errors.exceptions:
                if error is not self._error:
                    logger.warning(
                        "a task of %s raised while it was stopped: %r", self._name, error
                    )
        finally:
            self._group = None
            ready.set()

    async def _stop_tasks(self, runner: asyncio.Task[None]) -> None:
        _, pending = await asyncio.wait({runner}, timeout=self._close_timeout)
        if pending:
            names = sorted(task.get_name() for task in self._tasks)
            logger.error("%s: these tasks do not stop: %s", self._name, ", ".join(names))


@asynccontextmanager
async def background[T](work: Coroutine[Any, Any, T], name: str) -> AsyncIterator[asyncio.Task[T]]:
    """Run `work` as a task beside a block, and cancel it when the block ends.

    If the task fails, the block is cancelled and the error is raised in its place, as itself and
    not inside an exception group.
    """
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(work, name=name)
            yield task
            task.cancel()
    except BaseExceptionGroup as errors:
        if len(errors.exceptions) != 1:
            raise
        raise errors.exceptions[0] from None


async def wait_at_most(timeout_s: float | None, work: Awaitable[object]) -> None:
    """Wait for `work`. After `timeout_s` seconds, cancel it and return without an error."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work


async def wait_for_first(*works: Coroutine[Any, Any, object]) -> None:
    """Run `works` until one of them has ended, and cancel the others."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in works]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()


class Backoff:
    """The doubling delays between attempts, from `first` up to `limit` seconds.

    Each delay is shortened at random by up to a half, so that processes do not retry in step.
    `random` is passed in, so that a test or a simulation can seed it.
    """

    def __init__(self, random: Random, *, first: float = 0.05, limit: float = 2.0) -> None:
        assert 0 < first <= limit
        self._random = random
        self._first = first
        self._limit = limit
        self._delay = first

    def next(self) -> float:
        """Return the seconds to wait before the next attempt, and lengthen the delay."""
        delay = self._delay
        self._delay = min(self._delay * 2, self._limit)
        return delay * (0.5 + self._random.random() / 2)

    def reset(self) -> None:
        """Go back to the first delay, after an attempt has succeeded."""
        self._delay = self._first

    async def wait(self) -> None:
        """Sleep for `next()` seconds."""
        await asyncio.sleep(self.next())


def signal_first_done(*futures: Future[Any]) -> asyncio.Event:
    """Return an event that is set when one of the futures is done, with or without an error.

    Giving up the wait for the event cancels none of the futures.
    """
    done = asyncio.Event()
    loop = asyncio.get_running_loop()

    def set_done(_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(done.set)

    for future in futures:
        future.add_done_callback(set_done)
    return done


async def wait_until_readable(fd: int) -> None:
    """Wait until something has arrived or the other end has closed, without reading it."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(fd, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(fd)
