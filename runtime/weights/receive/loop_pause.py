"""Pause the requests of an engine, so that new weights arrive between two forward passes.

Async code can be in a forward pass only while its loop runs it, or through another thread. So
nothing computes if the loop stands in a callback of ours, no handler can begin, and no thread works
for the program.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from traceback import walk_stack
from types import FrameType

import torch

from runtime.base import gpu
from runtime.base.concurrency.futures import SafeFuture
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.calls.handlers.gate import HandlerGate
from runtime.calls.loops import user_loop
from runtime.weights.receive.update_waits import UpdateWaiter

_POLL_INTERVAL_S = 0.002
_MAX_POLL_INTERVAL_S = 0.05
_POOL_FUNCTIONS = {("concurrent.futures.thread", "run"), (user_loop.__name__, "_run_work")}
"""The functions in which a `ThreadPoolExecutor` and `asyncio.to_thread` run one piece of work."""
_UPDATE_MODULES = {f"{__package__}.shared_updates", __name__}
"""A request may also be in the receiver's other modules, as when it reads `version` or `newest`."""
_BYSTANDER_MODULES = ("runtime.", "tqdm._monitor", "asyncio.unix_events", "zmq.")
"""Their threads never use a model.

asyncio has one for each subprocess, and pyzmq starts one with the first large message that we send.
"""


class RequestPause:
    """One pause of a worker's event loops and handlers, while their threads may still compute."""

    def __init__(self, gate: HandlerGate, waiter: UpdateWaiter) -> None:
        self._gate = gate
        self._waiter = waiter
        self._paused_by_loop: dict[asyncio.AbstractEventLoop, SafeFuture[None]] = {}
        self._may_resume = threading.Event()
        self._closed_gate = ExitStack()

    @contextmanager
    def hold(self, updating_loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
        """Pause the handlers, and the loop that has last called `update`, for a `with` block."""
        try:
            for loop in {updating_loop, user_loop.find()}:
                # Skip the loop of this thread, which a blocking `update` has paused already.
                if loop is not None and loop.is_running() and loop is not find_running_loop():
                    self._paused_by_loop[loop] = SafeFuture()
                    loop.call_soon_threadsafe(self._block_loop, loop)
            # Wait only for the loop that calls `update` to pause. Any other loop may be blocked on
            # a lock that the caller holds.
            if updating_loop in self._paused_by_loop:
                paused = self._paused_by_loop[updating_loop]
                self._waiter.wait([paused], self._waiter.stall_timeout_s, self._waiter.check)
            self._closed_gate.enter_context(self._gate.close())
            yield
        finally:
            self._closed_gate.close()
            self._may_resume.set()

    def _block_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._paused_by_loop[loop].settle()
        self._may_resume.wait()

    def wait_until_still(self, patience_s: float) -> bool:
        """Give the work on threads `patience_s`, and return whether certainly nothing computes."""
        started_at = time.monotonic()
        while self.has_known_work():
            if time.monotonic() - started_at >= patience_s:
                return False
            sleep_between_looks(self._waiter, started_at)
        is_still = all(map(_is_idle, sys._current_frames().values()))
        if is_still:
            wait_for_gpu()
        return is_still

    def list_running_loops(self) -> list[asyncio.AbstractEventLoop]:
        """Return the loops that have not reached the pause yet."""
        loop_at_gate = user_loop.find() if self._gate.holds_user_loop else None
        return [
            loop
            for loop, paused in self._paused_by_loop.items()
            if not paused.done() and loop is not loop_at_gate
        ]

    def has_known_work(self) -> bool:
        """Return whether a loop, a sync handler or `asyncio.to_thread` has not come to rest."""
        if self.list_running_loops():
            return True
        handler_loop = user_loop.find()
        # Keep the frames out of local variables. They include this very frame, so a variable would
        # form a reference cycle that keeps the variables of all threads alive.
        updating_threads = {
            thread for thread, frame in sys._current_frames().items() if _is_in_update(frame)
        }
        handler_threads = {call.thread for call in self._gate.list_running()} - {0}
        if handler_threads - updating_threads:
            return True
        # Also count work that is queued for a thread, which no stack shows yet.
        return handler_loop is not None and handler_loop.has_thread_work(updating_threads)


def find_thread_work(gate: HandlerGate) -> dict[int, object]:
    """Return the threads that run a sync handler or the work of a pool, and are not in `update`.

    Each has an object that stands for its present work, since a thread is used again.
    """
    handlers = {call.thread: call for call in gate.list_running()}
    work_by_thread = {
        thread: handlers.get(thread) or _find_pool_frame(innermost)
        for thread, innermost in sys._current_frames().items()
        if not _is_in_update(innermost)
    }
    return {thread: work for thread, work in work_by_thread.items() if work is not None}


def _find_pool_frame(innermost: FrameType) -> FrameType | None:
    for frame, _ in walk_stack(innermost):
        module = frame.f_globals.get("__name__")
        if (module, frame.f_code.co_name) in _POOL_FUNCTIONS:
            # Always count a thread of the pool of the event loop that runs the user's handlers,
            # since the program's `asyncio.to_thread` runs there. Any other pool may be the
            # runtime's own, so skip its thread if `_is_idle` shows that it cannot be in a forward
            # pass.
            return frame if module == user_loop.__name__ or not _is_idle(innermost) else None
    return None


def find_loop_threads(loops: Iterable[asyncio.AbstractEventLoop]) -> set[int]:
    """Return the threads that run `loops`, apart from the calling one."""
    threads = {getattr(loop, "_thread_id", None) for loop in loops}
    return set(filter(None, threads)) - {threading.get_ident()}


def sleep_between_looks(waiter: UpdateWaiter, started_at: float) -> None:
    """Sleep briefly at the start of a wait, and longer as it goes on, also beyond the timeout."""
    interval_s = _POLL_INTERVAL_S + (time.monotonic() - started_at) / 10
    waiter.wait([SafeFuture()], min(interval_s, _MAX_POLL_INTERVAL_S), waiter.check)


def wait_for_gpu() -> None:
    if gpu.is_cuda_started():
        torch.cuda.synchronize()  # A forward pass may still be queued, on any stream.


def _list_modules(innermost: FrameType) -> set[str]:
    frames = [frame for frame, _ in walk_stack(innermost)]
    if frames[-1].f_code.co_filename == "<string>":
        frames.pop()  # Ignore the frame of `python -c`, with which workers are started.
    specs = [frame.f_globals.get("__spec__") for frame in frames]
    return {"__main__" if spec is None else spec.name for spec in specs}


def _is_in_update(innermost: FrameType) -> bool:
    """Return whether a thread is in `update`, or runs a paused loop."""
    return not _UPDATE_MODULES.isdisjoint(_list_modules(innermost))


def _is_idle(innermost: FrameType) -> bool:
    """Return whether a thread can neither be in a forward pass, nor begin one.

    Any thread of the program's own could, also one of a pool that seems to wait for work.
    """
    if _is_in_update(innermost):
        return True
    modules = _list_modules(innermost)
    bystanders = {module for module in modules if module.startswith(_BYSTANDER_MODULES)}
    other_packages = {module.partition(".")[0] for module in modules - bystanders}
    return bool(bystanders) and other_packages <= sys.stdlib_module_names
