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
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from traceback import walk_stack
from types import FrameType

import torch

from runtime.base import gpu
from runtime.base.concurrency.futures import SafeFuture
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.thread_frames import get_current_frames
from runtime.calls.handlers.gate import HandlerGate
from runtime.calls.loops import user_loop
from runtime.errors import Timeout
from runtime.weights.forward_passes import ModelModules
from runtime.weights.receive.update_waits import UpdateWaiter

_POLL_INTERVAL_S = 0.002
_POOL_MODULE = "concurrent.futures.thread"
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

    @contextmanager
    def hold(self, updating_loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
        """Pause the handlers, and the loop that has last called `update`, for a `with` block."""
        try:
            for loop in {updating_loop, user_loop.find()}:
                # A blocking `update` has paused its own loop already.
                if loop is not None and loop.is_running() and loop is not find_running_loop():
                    self._paused_by_loop[loop] = SafeFuture()
                    loop.call_soon_threadsafe(self._block_loop, loop)
            # A loop that never calls `update` may be blocked by a lock that the caller holds.
            if updating_loop in self._paused_by_loop:
                paused = self._paused_by_loop[updating_loop]
                self._waiter.wait([paused], self._waiter.stall_timeout_s, self._waiter.check)
            with self._gate.close():
                yield
        finally:
            self._may_resume.set()

    def _block_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._paused_by_loop[loop].settle()
        self._may_resume.wait()

    def wait_until_still(self, patience_s: float) -> bool:
        """Give the work on threads `patience_s`, and return whether certainly nothing computes."""
        ends_at = time.monotonic() + patience_s
        while self._has_known_work():
            if time.monotonic() >= ends_at:
                return False
            self._sleep()
        # A Python that cannot read the stacks gives an empty set.
        is_still = set(map(_is_idle, get_current_frames().values())) == {True}
        if is_still:
            _wait_for_gpu()
        return is_still

    def wait_for_forward_passes(
        self, model: ModelModules, first_patience_s: float, patience_s: float
    ) -> None:
        """Wait for the work on threads, as long as it seems to compute with `model`.

        The pause lets no further work begin. But work may be a slow tool, or wait for the update.
        So it gets `first_patience_s` to be seen in a forward pass, and `patience_s` after each.
        """

        @cache
        def uses_model(module: torch.nn.Module) -> bool:
            return any(each in model for each in module.modules())

        def is_in_forward_pass(innermost: FrameType) -> bool:
            return any(map(uses_model, _list_running_torch_modules(innermost)))

        ends_at = time.monotonic() + first_patience_s
        has_seen_pass = False
        while True:
            self._sleep()  # This comes first, so that a pool takes up what it was just given.
            is_working = self._has_known_work() or _has_thread(_is_in_work_of_pool)
            if _has_thread(is_in_forward_pass):
                has_seen_pass = True
                ends_at = time.monotonic() + patience_s
            elif not is_working or time.monotonic() >= ends_at:
                break
            if has_seen_pass and self._waiter.seconds_left == 0:
                waited_s = self._waiter.waited_s
                reason = f"timed out after {waited_s:.1f} s: waiting for the threads of requests"
                raise Timeout(reason, waited_s)
        _wait_for_gpu()

    def _has_known_work(self) -> bool:
        """Return whether a loop, a sync handler or `asyncio.to_thread` has not come to rest."""
        handler_loop = user_loop.find()
        for loop, paused in self._paused_by_loop.items():
            is_at_gate = loop is handler_loop and self._gate.holds_user_loop
            if not paused.done() and not is_at_gate:
                return True

        stacks = get_current_frames()
        updating_threads = {thread for thread, frame in stacks.items() if _is_in_update(frame)}
        handler_threads = {call.thread for call in self._gate.list_running()} - {0}
        if handler_threads - updating_threads:
            return True
        # The stacks do not show work that no thread has taken up yet.
        return handler_loop is not None and handler_loop.has_thread_work(updating_threads)

    def _sleep(self) -> None:
        self._waiter.wait([SafeFuture()], _POLL_INTERVAL_S, self._waiter.check)


def _wait_for_gpu() -> None:
    if gpu.is_cuda_started():
        torch.cuda.synchronize()  # A forward pass may still be queued, on any stream.


def _has_thread(matches: Callable[[FrameType], bool]) -> bool:
    """Return whether the innermost frame of any thread outside of `update` `matches`."""
    return any(not _is_in_update(each) and matches(each) for each in get_current_frames().values())


def _list_modules(innermost: FrameType) -> set[str]:
    frames = [frame for frame, _ in walk_stack(innermost)]
    if frames[-1].f_code.co_filename == "<string>":
        frames.pop()  # Workers are started with `python -c`.
    specs = [frame.f_globals.get("__spec__") for frame in frames]
    return {"__main__" if spec is None else spec.name for spec in specs}


def _is_in_update(innermost: FrameType) -> bool:
    """Return whether a thread is in `update`, or runs a paused loop."""
    return any(module.startswith(__package__) for module in _list_modules(innermost))


def _list_running_torch_modules(innermost: FrameType) -> list[torch.nn.Module]:
    """Return the modules that a thread is calling, or whose `forward` it runs directly."""
    owners = [
        frame.f_locals.get("self")
        for frame, _ in walk_stack(innermost)
        if frame.f_code is torch.nn.Module.__call__.__code__ or frame.f_code.co_name == "forward"
    ]
    return [owner for owner in owners if isinstance(owner, torch.nn.Module)]


def _is_in_work_of_pool(innermost: FrameType) -> bool:
    return not _is_idle(innermost) and any(
        frame.f_globals.get("__name__") == _POOL_MODULE and frame.f_code.co_name == "run"
        for frame, _ in walk_stack(innermost)
    )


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
