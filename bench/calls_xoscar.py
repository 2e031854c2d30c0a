"""Run xoscar's side of `bench.calls`. It has no blocking calls, and no queue of its own."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import xoscar

from bench import calls_work as work
from bench import timing

ADDRESS = "127.0.0.1:29500"
"""The port is free, since the program has a network namespace to itself."""


class XoscarServer(xoscar.StatelessActor):
    """The actor that answers the calls, and holds the queue. It takes no lock for a call."""

    async def __post_create__(self) -> None:
        self._queue: asyncio.Queue[bytes] = asyncio.Queue(work.QUEUE_SIZE)

    def echo(self, number: int) -> int:
        return number

    async def echo_async(self, number: int) -> int:
        return number

    def add_up(self, array: Any) -> int:
        return work.add_up(array)

    async def put(self, item: bytes) -> None:
        await self._queue.put(item)

    async def get(self) -> bytes:
        return await self._queue.get()


class XoscarProducer(xoscar.Actor):
    """The actor that fills the queue, and whose async handler calls the server's."""

    async def produce(self, server: Any) -> None:
        for _ in range(work.count_items()):
            await server.put(work.ITEM)

    async def time_async_call(self, server: Any) -> float:
        return await timing.time_median_async(lambda: server.echo_async(1), 1, work.LONE_CALLS)


async def measure() -> dict[str, float]:
    pool = await xoscar.create_actor_pool(ADDRESS, n_process=2)
    in_process = xoscar.allocate_strategy.ProcessIndex
    server = await xoscar.create_actor(
        XoscarServer, address=ADDRESS, allocate_strategy=in_process(1)
    )
    producer = await xoscar.create_actor(
        XoscarProducer, address=ADDRESS, allocate_strategy=in_process(2)
    )

    time_median = timing.time_median_async
    lone_s = await time_median(lambda: server.echo(1), 1, work.LONE_CALLS)
    burst_s = await time_median(
        lambda: asyncio.gather(*map(server.echo, work.NUMBERS)), work.NUMBERS, work.BURSTS
    )
    array_s = await time_median(
        lambda: server.add_up(work.ARRAY), work.ARRAY.size, work.ARRAY_CALLS
    )
    figures = {
        work.LONE_CALL: 1e6 * lone_s,
        work.BURST: 1e3 * burst_s,
        work.ARRAY_CALL: 1e6 * array_s,
        work.ASYNC_CALL: 1e6 * await producer.time_async_call(server),
    }

    produced = asyncio.ensure_future(producer.produce(server))
    await server.get()
    further_items = work.count_items() - 1
    began = time.perf_counter()
    for _ in range(further_items):
        await server.get()
    figures[work.QUEUE] = further_items / (time.perf_counter() - began)
    await produced
    await pool.stop()
    return figures


if __name__ == "__main__":
    timing.write_figures(asyncio.run(measure()))
