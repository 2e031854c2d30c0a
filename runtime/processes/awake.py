"""Provide a timeout that leaves out the time in which this process has stood still.

A program stands still while it is suspended, sits in a debugger, or one of its threads holds the
interpreter lock. A plain timeout fires when it goes on, although the answer may be there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

_TIMERS_PER_TIMEOUT = 50
"""The number of timers into which a timeout is divided. A standstill of any length uses up one.

Reading an answer takes a few passes of the loop, and a program that is busy again and again may
stand still before each of them.
"""


@asynccontextmanager
async def timeout_awake(seconds: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` once the block has taken `seconds`, not counting time in which the event
    loop was blocked or the process was suspended.
    """
    loop = asyncio.get_running_loop()
    step_s = seconds / _TIMERS_PER_TIMEOUT
    timer: asyncio.TimerHandle

    def count_down(steps_left: int) -> None:
        nonlocal timer
        if steps_left:
            timer = loop.call_later(step_s, count_down, steps_left - 1)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(step_s, count_down, _TIMERS_PER_TIMEOUT - 1)
        try:
            yield
        finally:
            timer.cancel()
