"""Move blocking work of torch off an event loop, with the settings of the caller's thread."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from runtime.base import gpu
from runtime.base.concurrency.aio import signal_first_done
from runtime.base.concurrency.futures import SafeFuture
from runtime.base.concurrency.threads import call_and_settle_future, start_daemon
from runtime.base.imports import get_imported


def bind_to_callers_settings[**P, T](target: Callable[P, T]) -> Callable[P, T]:
    """Wrap the target of a new thread to have this thread's device, stream and grad mode."""
    torch = get_imported("torch")
    if torch is None:
        return target
    stream = torch.cuda.current_stream() if gpu.is_cuda_started() else None
    is_in_inference_mode = torch.is_inference_mode_enabled()
    is_grad_enabled = torch.is_grad_enabled()

    def run_like_caller(*args: P.args, **kwargs: P.kwargs) -> T:
        if stream is not None:
            gpu.prepare_thread(stream.device)
            torch.cuda.set_stream(stream)
        with torch.inference_mode(is_in_inference_mode), torch.set_grad_enabled(is_grad_enabled):
            return target(*args, **kwargs)

    return run_like_caller


async def run_on_thread[T](name: str, work: Callable[[], T]) -> T:
    """Run `work` on a new thread with the caller's settings. A cancellation waits for its end."""
    ended = SafeFuture[T]()
    context = contextvars.copy_context()
    bound_work = bind_to_callers_settings(work)
    start_daemon(name, context.run, call_and_settle_future, ended, bound_work, ())
    try:
        await signal_first_done(ended).wait()
    except asyncio.CancelledError:
        await wait_despite_cancellation(ended)
        raise
    return ended.result()


async def wait_despite_cancellation(ended: SafeFuture[Any]) -> None:
    """Wait until `ended` is done, and ignore any cancellation of the task meanwhile."""
    has_ended = signal_first_done(ended)
    while not ended.done():
        with suppress(asyncio.CancelledError):
            await has_ended.wait()
