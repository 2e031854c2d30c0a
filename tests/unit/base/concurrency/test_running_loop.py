"""The running loop is also found on a Python whose asyncio lacks the private function for that."""

import asyncio

import pytest

from runtime.base.concurrency import running_loop


@pytest.mark.parametrize(
    "find", [running_loop.find_running_loop, running_loop._find_by_public_function]
)
async def test_only_the_loop_of_this_thread_is_found(find):
    assert find() is asyncio.get_running_loop()
    assert await asyncio.to_thread(find) is None
