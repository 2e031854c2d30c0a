"""Pause the event loop of an engine, so that new weights arrive between two forward passes.

Async code can be in a forward pass only while its loop runs it, or through another thread. So
nothing computes if the loop stands in a callback of ours, and no thread works for the program.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType

import torch

from runtime.base import gpu
from runtime.base.concurrency.futures import SafeFuture
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.thread_frames import get_current_frames
from runtime.calls.loops.user_loop import UserLoop
from runtime.weights.receive.update_waits import UpdateWaiter

_BYSTANDER_MODULES = ("runtime.", "tqdm._monitor", "asyncio.unix_events", "zmq.")
"""Their threads never use a model.

asyncio has one for each subprocess, and pyzmq starts one with the first large message that we send.
"""


@contextmanager
def pause_loop(
    loop: asyncio.AbstractEventLoop, waiter: UpdateWaiter, thread_patience_s: float
) -> Iterator[bool]:
    """Pause `loop` for a `with` block, and yield whether it is certain that nothing computes.

    Work of `asyncio.to_thread` gets `thread_patience_s` to end.
    """
    paused = SafeFuture[None]()
    may_resume = threading.Event()

    def wait_for_new_weights() -> None:
        paused.settle()
        may_resume.wait()

    try:
        if find_running_loop() is loop:  # A blocking `update` has paused it already.
            paused.settle()
        else:
            loop.call_soon_threadsafe(wait_for_new_weights)
        is_still = (
            waiter.wait([paused], waiter.stall_timeout_s, waiter.check)
            # The stacks do not show work that no thread has taken up yet.
            and (not isinstance(loop, UserLoop) or loop.wait_for_threads(thread_patience_s))
            and _are_all_threads_idle()
        )
        if is_still and gpu.is_cuda_started():
            torch.cuda.synchronize()  # A forward pass may still be queued, on any stream.
        yield is_still
    finally:
        may_resume.set()


def _are_all_threads_idle() -> bool:
    # A Python that cannot read the stacks gives an empty set.
    return set(map(_is_idle, get_current_frames().values())) == {True}


def _is_idle(innermost: FrameType) -> bool:
    """Return whether a thread can neither be in a forward pass, nor begin one.

    Any thread of the program's own could, also one of a pool that seems to wait for work.
    """
    frames = [frame for frame, _ in walk_stack(innermost)]
    if frames[-1].f_code.co_filename == "<string>":
        frames.pop()  # Workers are started with `python -c`.
    specs = [frame.f_globals.get("__spec__") for frame in frames]
    modules = {"__main__" if spec is None else spec.name for spec in specs}
    if any(module.startswith(__package__) for module in modules):
        return True  # It is in `update`, or runs the paused loop.
    bystanders = {module for module in modules if module.startswith(_BYSTANDER_MODULES)}
    other_packages = {module.partition(".")[0] for module in modules - bystanders}
    return bool(bystanders) and other_packages <= sys.stdlib_module_names
