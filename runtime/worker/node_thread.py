"""Run a process's `Node` on a thread of its own, beside the user's main thread.

This *peer thread* runs one asyncio loop, the *peer loop*. It is a daemon, so a program that ends
does not wait for it. Nothing that user code does to asyncio ends it: no new policy, no closing of
its own loop, and no `sys.exit` in a handler.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import gc
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from runtime.base.concurrency import futures
from runtime.base.concurrency.aio import background
from runtime.base.concurrency.loop_thread import LoopExecutor, cancel_remaining_tasks
from runtime.calls import context
from runtime.calls.loops import peer_loop
from runtime.calls.loops.mailbox import FORKED_MESSAGE
from runtime.calls.loops.prompt_loop import PromptLoop
from runtime.errors import Closed, MisuseError, Timeout

if TYPE_CHECKING:
    from runtime.worker.node import Node

logger = logging.getLogger(__name__)


_THREAD_NAME = "runtime-peer"
_START_TIMEOUT_S = 60.0
_GIL_SWITCH_INTERVAL_S = 0.0005
_DEFAULT_GC_THRESHOLD = 2000 if sys.version_info >= (3, 13) else 700
"""Python's own threshold, which shows that the user has not chosen one."""
_RAISED_GC_THRESHOLD = 2100
"""A higher one gains little, and keeps more of the program's dead cycles, with their GPU memory."""
_NOT_RUNNING_MESSAGE = "the node of this process is not running"


class NodeThread:
    """Runs a worker's `Node` on a thread with its own event loop. Any thread may call `start`, any
    number of times.
    """

    def __init__(
        self,
        make_node: Callable[[], Node],
        *,
        on_failure: Callable[[], None] | None = None,
    ) -> None:
        """Prepare the thread without starting it.

        Both functions are called on the new thread: `make_node` within its loop, and `on_failure`
        if the node ends without `stop`.
        """
        self._make_node = make_node
        self._on_failure = on_failure
        self._lock = threading.RLock()  # It is reentrant, since a signal handler may use the node.
        self._thread: threading.Thread | None = None
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._node: Node | None = None
        self._stop_event: asyncio.Event | None = None
        self._is_stopped = False
        self._start_finished: futures.SafeFuture[None] = futures.SafeFuture()
        """Done when the node runs, or has failed to start."""
        self._error: BaseException | None = None

    @property
    def node(self) -> Node:
        """Return the running node. Raises `Closed` if there is none."""
        if self._node is None or not self.is_running:
            raise Closed(_NOT_RUNNING_MESSAGE)
        return self._node

    @property
    def error(self) -> BaseException | None:
        """Return the error with which the node has failed, if it has."""
        return self._error

    @property
    def is_running(self) -> bool:
        """Return whether the node has started, and its thread is alive."""
        return self._node is not None and self._is_thread_alive()

    def start_in_background(self) -> None:
        """Start the thread without waiting for the node. Raises `MisuseError` in a forked child."""
        with self._lock:
            if os.getpid() != self._pid:
                raise MisuseError(FORKED_MESSAGE)
            if self._thread is not None:
                return
            _tune_interpreter()
            _started_threads.add(self)
            # The attribute is set before the thread runs, since code on that thread reads it.
            self._thread = threading.Thread(target=self._run_loop, name=_THREAD_NAME, daemon=True)
            self._thread.start()

    def start(self, timeout: float = _START_TIMEOUT_S) -> None:
        """Start the node unless that has been done, and wait until it runs.

        Raises the error that has kept it from starting, or `Timeout` after `timeout` seconds.
        """
        self.start_in_background()
        if not futures.wait_for_all([self._start_finished], timeout):
            raise Timeout(f"the node of this process did not start within {timeout:g} s", timeout)
        if self._error is not None:
            raise self._error

    def run[T](self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run a coroutine on the peer loop, and return its result. An interruption cancels it.

        Raises `Timeout` and cancels it after `timeout` seconds. Raises `MisuseError` on the peer
        thread itself, and `Closed` if the node does not run.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise peer_loop.build_refusal("a blocking call", "its async form")
        future = self._submit_to_loop(work)
        try:
            return peer_loop.wait_or_cancel(future, timeout)
        except TimeoutError:
            if not future.cancelled():
                raise  # It is the coroutine's own error.
            raise Timeout(f"no result within {timeout:g} s", timeout or 0.0) from None
        except concurrent.futures.CancelledError:
            if self._loop is not None:
                raise
            raise Closed(_NOT_RUNNING_MESSAGE) from None
        finally:
            # Avoid a reference cycle: the future holds the error, whose traceback holds this frame.
            del future

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        """Run `function(*args)` on the peer loop. Raises `Closed` if the node does not run."""
        with self._lock:
            if self._loop is None or not self.is_running:
                raise Closed(_NOT_RUNNING_MESSAGE)
            self._loop.call_soon_threadsafe(functools.partial(function, *args))

    def stop(self, timeout: float = 3.0, *, leave: bool = True) -> bool:
        """Close the node, and return whether its thread has ended within `timeout` seconds.

        With `leave`, the node tells the job that it is leaving.
        """
        thread = self._thread
        loop = self._loop
        if thread is None or os.getpid() != self._pid:
            return True
        self._is_stopped = True
        if self._node is not None:
            self._node.leaves = leave
        if loop is not None and self._stop_event is not None:
            with contextlib.suppress(RuntimeError):  # The loop has ended by itself.
                loop.call_soon_threadsafe(self._stop_event.set)
        thread.join(timeout)
        if thread.is_alive():
            logger.warning("the peer thread did not end within %g s", timeout)
        return not thread.is_alive()

    def _is_thread_alive(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _submit_to_loop[T](self, work: Coroutine[Any, Any, T]) -> futures.SafeFuture[T]:
        """Start `work` on the loop. Raises `Closed` if the loop has ended."""
        # Hold the lock, so that the loop cannot end between the check and the submission.
        with self._lock:
            if self._loop is not None and self._is_thread_alive():
                return futures.submit(work, self._loop)
        work.close()
        raise Closed(_NOT_RUNNING_MESSAGE)

    # -- on the peer thread -------------------------------------------------------------------

    def _run_loop(self) -> None:
        """Run the peer loop until the node has closed, and then clean up."""
        # Drive the loop ourselves instead of using `asyncio.run`. A `sys.exit` in a user's handler
        # propagates out of the loop, and must end only that handler.
        loop = PromptLoop()
        asyncio.set_event_loop(loop)
        loop.set_default_executor(LoopExecutor())
        try:
            node_task = loop.create_task(self._run_node(loop), name=_THREAD_NAME)
            while not node_task.done():
                try:
                    loop.run_until_complete(node_task)
                except (SystemExit, KeyboardInterrupt) as error:
                    logger.error("a handler raised %r; this worker keeps serving calls", error)
                except Exception as error:  # noqa: BLE001 - `start` raises it
                    self._record_failure(error)
        finally:
            with self._lock:
                self._loop = None
            cancel_remaining_tasks(loop)
            self._start_finished.settle()
            if self._on_failure is not None and not self._is_stopped:
                self._on_failure()
            asyncio.set_event_loop(None)
            loop.close()
            _started_threads.discard(self)

    async def _run_node(self, loop: asyncio.AbstractEventLoop) -> None:
        """Make and start the node, and close it when it fails or `stop` is called."""
        self._stop_event = asyncio.Event()
        self._loop = loop
        node = self._make_node()
        try:
            await node.start()
            self._node = node
            self._start_finished.settle()
            if self._is_stopped:
                return
            async with background(node.wait(), "node"):
                await self._stop_event.wait()
        finally:
            await node.close()

    def _record_failure(self, error: Exception) -> None:
        # A failure to start is not logged, since `start` raises it.
        if self._start_finished.done():
            logger.error("this process can no longer talk to its job: %s", error, exc_info=error)
        self._error = error


def _tune_interpreter() -> None:
    """Shorten the GIL's switch interval and raise the garbage collector's threshold, since their
    defaults make remote calls slow.
    """
    # A busy main thread keeps the GIL for a whole switch interval each time that the loop wants it.
    # With the default of 5 ms, each call would take that long.
    sys.setswitchinterval(min(sys.getswitchinterval(), _GIL_SWITCH_INTERVAL_S))
    # A call allocates about ten objects that the collector tracks. With its default threshold, the
    # collector scans a thousand outstanding calls again and again, which costs a fifth of their
    # time.
    if gc.get_threshold()[0] == _DEFAULT_GC_THRESHOLD:
        gc.set_threshold(_RAISED_GC_THRESHOLD)


_started_threads: set[NodeThread] = set()
"""In a forked child this keeps the nodes referenced, so that no socket's destructor runs there."""


def _disable_nodes_in_child() -> None:
    """Refuse the use of the parent's node in a forked child, where its thread does not exist."""
    for node_thread in _started_threads:
        node_thread._lock = threading.RLock()
        context.install(None)
        context.start_on_first_use(None, FORKED_MESSAGE)


os.register_at_fork(after_in_child=_disable_nodes_in_child)
