"""Where plain handlers run: a `PlainRunner`, by default one thread that takes them in order.

A worker whose main thread has nothing else to do gives a runner of its own, that runs them there.
"""

from __future__ import annotations

import logging
import math
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from runtime.base import limits

logger = logging.getLogger(__name__)

_IDLE_S = 10.0


class PlainRunner(Protocol):
    """Runs what is submitted one at a time, in order, on a thread that is not the loop's."""

    def submit(self, work: Callable[[], None]) -> None:
        """Run `work` soon. Called on the loop's thread; must not block.

        Raises `RuntimeError`, and drops `work`, if no thread can be started for it.
        """
        ...


class ThreadRunner:
    """A `PlainRunner` of `threads` daemon threads, started with the first work.

    `prepare` is called first in each thread (to set its GPU, for example). The threads are daemons: a
    handler that hangs must not keep a process alive that is to end.
    """

    def __init__(
        self, name: str, *, threads: int = 1, prepare: Callable[[], None] | None = None
    ) -> None:
        self._name = name
        self._prepare = prepare
        self._wanted = threads
        self._threads: list[threading.Thread] = []
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def submit(self, work: Callable[[], None]) -> None:
        self._work.put(work)  # first, so that a new thread begins with it at once
        if len(self._threads) < self._wanted:
            self._add_thread()

    def _add_thread(self) -> None:
        name = f"{self._name}-{len(self._threads)}"
        thread = threading.Thread(target=self._run, name=name, daemon=True)
        try:
            limits.start_thread(thread)
        except limits.ThreadLimitError:
            if not self._threads:  # or else those will do the work
                with suppress(queue.Empty):
                    self._work.get_nowait()
                raise
        else:
            self._threads.append(thread)

    def stop(self) -> None:
        """End the threads after what they do now; what is still queued is not run."""
        while True:
            try:
                self._work.get_nowait()
            except queue.Empty:
                break
        self.finish()

    def finish(self) -> None:
        """End the threads when they have done what is queued."""
        for _ in self._threads:
            self._work.put(None)

    def _run(self) -> None:
        try:
            if self._prepare is not None:
                self._prepare()
        except Exception:  # user-visible set-up (a device): handlers can still say what they miss
            logger.exception("%s: preparing the thread failed", self._name)
        while (work := self._work.get()) is not None:
            try:
                work()
            except BaseException:  # sys.exit() in a handler: answered; the thread goes on
                logger.exception("%s: a handler asked the thread to end", self._name)
            del work  # it may hold gigabytes, and the next may be long in coming


class ElasticThreads:
    """Runs work on daemon threads. One is added when all are busy, and ends when it has been idle."""

    def __init__(self, name: str, *, limit: float = math.inf) -> None:
        self._name = name
        self._limit = limit
        self._work: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads = 0
        self._unfinished = 0

    def submit(self, work: Callable[[], None]) -> None:
        """Run `work` at once, or when a thread is free if there are `limit` of them.

        Raises `RuntimeError`, and drops `work`, if it needs a thread and none can be started.
        """
        with self._lock:
            self._unfinished += 1
            needs_thread = self._threads < min(self._unfinished, self._limit)
            if needs_thread:
                self._threads += 1
        if needs_thread:
            self._start_thread()
        self._work.put(work)

    def _start_thread(self) -> None:
        try:
            limits.start_thread(threading.Thread(target=self._run, name=self._name, daemon=True))
        except RuntimeError:
            with self._lock:
                self._threads -= 1
                self._unfinished -= 1
            raise

    def _run(self) -> None:
        while True:
            try:
                work = self._work.get(timeout=_IDLE_S)
            except queue.Empty:
                if self._retire():
                    return
                continue
            try:
                work()
            except Exception:
                logger.exception("%s: work failed", self._name)
            del work  # It may hold gigabytes, and the next may be long in coming.
            with self._lock:
                self._unfinished -= 1

    def _retire(self) -> bool:
        """Count the calling thread out, unless work has just come that counts on it."""
        with self._lock:
            is_spare = self._threads > self._unfinished
            if is_spare:
                self._threads -= 1
        return is_spare
