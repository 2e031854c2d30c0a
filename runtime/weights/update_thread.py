"""Run blocking work with tensors for async code, so that it never outlives the awaiting task."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import torch

from runtime.base import gpu
from runtime.base.aio import signal_first_done
from runtime.base.futures import SafeFuture
from runtime.base.threads import start_daemon

T = TypeVar("T")


async def run_to_its_end(work: Callable[[], T], interrupt: Callable[[], None]) -> T:
    """Return the result of `work`, which runs on a new thread with the caller's GPU and stream.

    If the task is cancelled, call `interrupt`, and raise only when `work` has ended.
    """
    outcome: SafeFuture[T] = SafeFuture()
    has_ended = signal_first_done(outcome)
    try:
        _start_like_caller(work, outcome)
        await has_ended.wait()
    except BaseException as error:
        interrupt()
        outcome.cancel()  # This succeeds only if the work has not begun, which it then never does.
        while isinstance(error, asyncio.CancelledError) and not outcome.done():
            with suppress(asyncio.CancelledError):
                await has_ended.wait()
        if not outcome.done():  # The coroutine is being closed, and may await nothing more.
            outcome.exception()
        raise
    return outcome.result()


def _start_like_caller(work: Callable[[], T], outcome: SafeFuture[T]) -> None:
    """Start `work` on a thread that has the calling thread's settings of torch."""
    stream = torch.cuda.current_stream() if gpu.is_cuda_started() else None
    is_in_inference_mode = torch.is_inference_mode_enabled()

    def run() -> None:
        if not outcome.set_running_or_notify_cancel():
            return
        try:
            if stream is not None:
                torch.cuda.set_device(stream.device)
                torch.cuda.set_stream(stream)
            with torch.inference_mode(is_in_inference_mode):
                outcome.settle(work())
        except BaseException as error:  # noqa: BLE001 - the awaiting task raises it
            outcome.settle(error=error)

    start_daemon("runtime-weights-update", contextvars.copy_context().run, run)
