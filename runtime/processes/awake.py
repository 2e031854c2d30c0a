"""Provide a timeout for asyncio that leaves out this process's pauses (`base/awake_clock.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from runtime.base.awake_clock import split_timeout


@asynccontextmanager
async def timeout_awake(seconds: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` once the block has taken `seconds`, not counting time in which the event
    loop was blocked or the process was suspended.
    """
    loop = asyncio.get_running_loop()
    steps = split_timeout(seconds, loop.time)
    timer: asyncio.TimerHandle

    def wait_or_expire() -> None:
        nonlocal timer
        step_s = next(steps, None)
        if step_s is None:
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(step_s, wait_or_expire)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(next(steps), wait_or_expire)
        try:
            yield
        finally:
            timer.cancel()
