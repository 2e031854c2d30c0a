"""Calls one after the other in a thread that is there only while there are any.

Nobody has to close it: an idle manager holds no thread, and the interpreter waits at its end for what
was begun. After a fork the child begins with nothing to do: what the parent had begun, the parent ends.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import cycle
from typing import Any, ParamSpec, TypeVar

from runtime.base import limits
from runtime.base.futures import SafeFuture, wait_for_all

P = ParamSpec("P")
T = TypeVar("T")


class SerialExecutor:
    """`submit` from any thread; the calls run in the order in which they came."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._begin()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._waiting: deque[tuple[SafeFuture[Any], Callable[[], Any]]] = deque()
        self._thread: threading.Thread | None = None

    def submit(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> SafeFuture[T]:
        """The future of `function(…)`. Cancelled before its turn, it is never called."""
        if self._pid != os.getpid():
            self._begin()
        future: SafeFuture[T] = SafeFuture()
        if not threading.main_thread().is_alive():
            # In an exit function: a thread that begins now would not be waited for.
            _settle(future, partial(function, *args, **kwargs))
            return future
        with self._lock:
            if self._thread is None or not self._thread.is_alive():
                # No daemon: the interpreter's exit must not cut a write off.
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=False)
                limits.start_thread(self._thread)
            self._waiting.append((future, partial(function, *args, **kwargs)))
        return future

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._thread = None
                    return
                future, call = self._waiting.popleft()
            if future.set_running_or_notify_cancel():
                _settle(future, call)
            del future, call  # or an idle moment would keep the saved bytes alive


def map_on_threads(function: Callable[[Any], T], items: Iterable[Any], threads: int) -> Iterator[T]:
    """As `map`, with so many calls under way. Unlike an executor it works while the interpreter exits."""
    lanes = [SerialExecutor("checkpoint") for _ in range(threads)]
    running: deque[SafeFuture[T]] = deque()
    try:
        for lane, item in zip(cycle(lanes), items):
            running.append(lane.submit(function, item))
            if len(running) == threads:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
    finally:
        wait_for_all(running)


def _settle(future: SafeFuture[Any], call: Callable[[], Any]) -> None:
    try:
        result = call()
    except BaseException as error:  # noqa: BLE001 - it is raised where the future is asked
        for raised in filter(None, (error, error.__cause__)):
            # An error that is kept would keep a whole checkpoint in memory.
            traceback.clear_frames(raised.__traceback__)
        future.set_exception(error)
        del future, call  # this frame is the error's, too
    else:
        future.set_result(result)
