"""Run functions on daemon threads, which never keep a process from ending.

For one function there are `start_daemon` (no result), `run_on_thread` (a future) and
`run_with_timeout` (the result, within a limit). For a stream of work there is `ThreadRunner`, and
its variant `ElasticThreadPool`, whose idle threads end.

Work that must finish before the process ends belongs in `serial.py`, and a coroutine in
`loop_thread.py`. Every worker imports this module, so it must not import asyncio.
"""

from __future__ import annotations

import logging
import math
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Protocol

from runtime.base import limits
from runtime.base.awake_clock import split_timeout
from runtime.base.concurrency.wakeup import SafeQueue

logger = logging.getLogger(__name__)


_IDLE_THREAD_TIMEOUT_S = 10.0
"""How long a thread of an `ElasticThreadPool` waits for more work, by default."""


def start_daemon[*Args](
    name: str, function: Callable[[*Args], object], *args: *Args
) -> threading.Thread:
    """Start `function(*args)` on a new daemon thread, and return the thread.

    The thread begins on GPU 0: wrap `function` in `gpu.bind_to_current` if it uses CUDA. Raises
    `limits.ThreadLimitError`, a `RuntimeError`, if the process may start no more threads.
    """
    thread = threading.Thread(target=function, args=args, name=name, daemon=True)
    limits.start_thread(thread)
    return thread


def run_on_thread[*Args, T](name: str, function: Callable[[*Args], T], *args: *Args) -> Future[T]:
    """Start `function(*args)` as `start_daemon` does, and return the future of its result.

    The future cannot be cancelled. Await it with `asyncio.wrap_future`.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()
    start_daemon(name, call_and_settle_future, future, function, args)
    return future


def run_with_timeout[*Args, T](
    name: str,
    timeout: float,
    function: Callable[[*Args], T],
    *args: *Args,
    read_time: Callable[[], float] = time.monotonic,
) -> T:
    """Return the result of `function(*args)`, which may hang in C code or in a system call.

    Raises `TimeoutError` after `timeout` seconds, not counting pauses of this process. The function
    then goes on, on its daemon thread. `read_time` is called at least once a second.
    """
    future = run_on_thread(name, function, *args)
    for step_s in split_timeout(timeout, read_time):
        wait([future], step_s)
        if future.done():
            break
    try:
        return future.result(0)
    finally:
        # Avoid a reference cycle: the future holds the error, whose traceback holds this frame.
        del future


def call_and_settle_future[T, *Args](
    future: Future[T], function: Callable[[*Args], T], args: tuple[*Args]
) -> None:
    """Call `function(*args)`, and put its result or its error into `future`."""
    try:
        result = function(*args)
    except BaseException as error:  # noqa: BLE001 - whoever waits for the future raises it
        future.set_exception(error)
        # Delete `future` to avoid a reference cycle: it holds the error, whose traceback holds this
        # frame. The cycle would keep the arguments, and the frames of whoever raises the error,
        # alive until the next garbage collection.
        del future
    else:
        future.set_result(result)


class ExecutorThread(threading.Thread):
    """A thread of `serial.py`. By this class, a worker tells it from its program's own threads."""


class SyncRunner(Protocol):
    """Runs sync functions one at a time, in order, on a thread that is not the event loop's."""

    def submit(self, work: Callable[[], None]) -> None:
        """Run `work` soon. This is called on the loop's thread, and must not block.

        Raises `RuntimeError`, and drops `work`, if no thread can be started for it.
        """
        ...


class ThreadRunner:
    """Runs work on at most `threads` daemon threads. With one thread it is a `SyncRunner`.

    A thread is added when all are busy, and stays until `stop` or `finish`. Each calls `prepare`
    first, for example to set its GPU. They are daemons, because a handler that hangs must not keep
    its process alive.
    """

    _idle_timeout_s: float | None = None
    """How long a thread waits for more work before it ends. None means for ever."""

    def __init__(
        self, name: str, *, threads: float = 1, prepare: Callable[[], None] | None = None
    ) -> None:
        self._name = name
        self._prepare = prepare
        self._max_threads = threads
        self._threads: list[threading.Thread] = []
        self._work_queue = SafeQueue[Callable[[], None] | None]()
        """The work that waits for a thread. A None ends the thread that takes it."""
        self._unfinished_work_count = 0
        """How much of the submitted work is queued or running."""
        # The lock is reentrant, since a finalizer may submit work on the thread that holds it.
        self._lock = threading.RLock()

    def submit(self, work: Callable[[], None]) -> None:
        """Run `work` at once, or when a thread is free if there may be no more of them.

        Raises `RuntimeError`, and drops `work`, if there is no thread and none can be started.
        """
        with self._lock:
            wanted_threads = min(self._unfinished_work_count + 1, self._max_threads)
            has_own_thread = len(self._threads) < wanted_threads and self._try_to_add_thread(work)
            self._unfinished_work_count += 1
        if not has_own_thread:
            self._work_queue.put(work)

    def stop(self) -> None:
        """End the threads after their current work, and drop the work that is still queued."""
        while True:
            try:
                self._work_queue.get(timeout=0)
            except queue.Empty:
                break
        self.finish()

    def finish(self) -> None:
        """End the threads when they have done all the work that is queued."""
        # This takes no lock, since a forked child may call it.
        for _ in self._threads:
            # Count the None as work that never finishes, so that the thread which it ends is not
            # taken for an idle one.
            self._unfinished_work_count += 1
            self._work_queue.put(None)

    def _try_to_add_thread(self, work: Callable[[], None]) -> bool:
        """Start a thread that begins with `work`. Return False if that has to wait for another."""
        name = f"{self._name}-{len(self._threads)}"
        try:
            # Pass the work in a list, from which the thread pops it. A thread keeps its arguments
            # until it ends, and would otherwise keep the first work in memory.
            thread = start_daemon(name, self._run_queued_work, [work])
        except limits.ThreadLimitError:
            is_elastic = self._idle_timeout_s is not None
            if is_elastic or not self._threads:
                raise
            return False
        self._threads.append(thread)
        return True

    def _run_queued_work(self, first_work: list[Callable[[], None]]) -> None:
        """Prepare this thread, and then run work until it is stopped or no longer needed."""
        try:
            if self._prepare is not None:
                self._prepare()
        except Exception:
            # Keep the thread and run the queued work anyway. If the thread ended here, whoever
            # waits for that work could wait for ever.
            logger.exception("%s: preparing the thread failed", self._name)

        timeout_s = self._idle_timeout_s
        while True:
            try:
                work = first_work.pop() if first_work else self._work_queue.get(timeout=timeout_s)
            except queue.Empty:
                if self._try_to_retire_thread():
                    return
                continue
            if work is None:
                return
            try:
                work()
            except BaseException:
                # Keep the thread alive even after `sys.exit()` in the handler of a call. That
                # handler's error is already on its way to the caller.
                logger.exception("%s: work failed", self._name)
            del work  # It may hold gigabytes, and the next work may be long in coming.
            with self._lock:
                self._unfinished_work_count -= 1

    def _try_to_retire_thread(self) -> bool:
        """Remove the calling idle thread from the pool. Return False if new work still needs it."""
        with self._lock:
            is_spare = len(self._threads) > self._unfinished_work_count
            if is_spare:
                self._threads.remove(threading.current_thread())
        return is_spare


class ElasticThreadPool(ThreadRunner):
    """A `ThreadRunner` that nobody has to stop, since its idle threads end.

    Its work may wait for other work. So `submit` raises whenever a needed thread cannot be started.
    """

    def __init__(
        self, name: str, *, limit: float = math.inf, idle_timeout_s: float | None = None
    ) -> None:
        super().__init__(name, threads=limit)
        self._idle_timeout_s = idle_timeout_s or _IDLE_THREAD_TIMEOUT_S
