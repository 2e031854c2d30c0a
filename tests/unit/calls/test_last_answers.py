"""A process that ends waits for its answers, but not for handlers or for ever."""

import asyncio
import threading

import pytest

from runtime.calls.group import RoleGroup
from runtime.calls.last_answers import wait_for_last_answers
from runtime.calls.serving.stream_producer import MAX_UNFETCHED_BYTES
from tests.unit.calls.support import Handlers, echo, world

pytestmark = pytest.mark.looptime


async def time_the_wait(endpoint):
    clock = asyncio.get_running_loop().time
    began = clock()
    await wait_for_last_answers(endpoint, 60)
    return round(clock() - began)


@pytest.mark.parametrize(("bytes_per_second", "seconds"), [(100, 32), (0, 60)])
async def test_an_answer_is_awaited_while_it_moves(bytes_per_second, seconds, monkeypatch):
    clock = asyncio.get_running_loop().time
    async with world(a=1, b=1) as job:
        caller = await job.start("a-0")
        callee = await job.start("b-0", echo=echo)
        await caller.call("b-0", "echo", [1])
        [link] = callee.list_incoming_calls()
        began = clock()

        def count_queued_bytes(link):
            return max(0, 3200 - int(bytes_per_second * (clock() - began)))

        monkeypatch.setattr(type(link), "count_queued_bytes", count_queued_bytes)
        assert await time_the_wait(callee) == seconds


async def test_a_result_is_awaited_while_its_handler_copies_it():
    is_copying = threading.Event()
    may_finish = threading.Event()

    class SlowToCopy:
        def __reduce__(self):
            is_copying.set()
            may_finish.wait()
            return int, (7,)

    async with world(a=1, b=1) as job:
        caller = await job.start("a-0")
        callee = await job.start("b-0", give=lambda: SlowToCopy())
        result = caller.call("b-0", "give")
        await asyncio.to_thread(is_copying.wait)
        asyncio.get_running_loop().call_later(8, may_finish.set)
        await wait_for_last_answers(callee, 60)
        await callee.close()
        assert await result == 7


@pytest.mark.parametrize(("count", "size"), [(60, 1), (4, MAX_UNFETCHED_BYTES)])
async def test_a_slow_consumer_gets_the_last_items_and_the_end_of_a_stream(count, size):
    is_at_last_item = asyncio.Event()

    async def produce():
        for number in range(count):
            if number == count - 1:
                is_at_last_item.set()
            yield bytes(size)

    async def consume():
        stream = RoleGroup("b")[0].stream("produce")
        return [await asyncio.sleep(0.1, len(item)) async for item in stream]

    async with world(a=1, b=1) as job:
        job.install(await job.start("a-0"))
        producer = await job.start("b-0", produce=produce)
        sizes = asyncio.create_task(consume())
        await is_at_last_item.wait()
        await wait_for_last_answers(producer, 60)
        await producer.close()
        assert await sizes == [size] * count


@pytest.mark.parametrize(("pause_s", "seconds"), [(0, 15), (0.1, 0), (1000, 0)])
async def test_an_endless_stream_and_a_busy_handler_do_not_keep_a_process(pause_s, seconds):
    async def produce():
        while True:
            yield 1
            await asyncio.sleep(pause_s)

    async with world(a=1, b=1) as job:
        caller = await job.start("a-0")
        job.install(caller)
        producer = await job.start("b-0", produce=produce, wait=Handlers().wait)
        call = caller.call("b-0", "wait", ["call"])
        stream = RoleGroup("b")[0].stream("produce")
        await anext(stream)
        await asyncio.sleep(0.25)
        assert await time_the_wait(producer) == seconds
        call.cancel()
