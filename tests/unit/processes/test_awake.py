"""`timeout_awake` counts only the time in which the loop has run."""

import asyncio
import time

import pytest

from runtime.processes.awake import timeout_awake


async def test_a_standstill_longer_than_the_timeout_is_no_timeout():
    answer = asyncio.Event()
    async with timeout_awake(0.05):
        for _ in range(2):
            time.sleep(0.06)  # noqa: ASYNC251 - the standstill
            await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(answer.set)
        await answer.wait()
    assert answer.is_set()


async def test_an_answer_that_does_not_come_is_a_timeout():
    with pytest.raises(TimeoutError):
        async with timeout_awake(0.01):
            await asyncio.Event().wait()
