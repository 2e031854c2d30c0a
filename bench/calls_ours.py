"""Define the roles of our side of `bench.calls`."""

from __future__ import annotations

import time
from typing import Any

from bench import calls_work as work
from bench import timing
from runtime import DataQueue, RoleGroup, rpc


class Server:
    """The worker that answers the calls, and owns the queue."""

    def __init__(self) -> None:
        self._queue = DataQueue("items", is_master=True, size=work.QUEUE_SIZE)

    @rpc
    def echo(self, number: int) -> int:
        return number

    @rpc
    async def echo_async(self, number: int) -> int:
        return number

    @rpc
    def add_up(self, array: Any) -> int:
        return work.add_up(array)


class Producer:
    """The worker that fills the queue, and whose async handler calls the server's."""

    @rpc
    def produce(self) -> None:
        queue = DataQueue("items")
        for _ in range(work.count_items()):
            queue.put(work.ITEM)

    @rpc
    async def time_async_call(self) -> float:
        server = RoleGroup("server")[0]
        return await timing.time_median_async(
            lambda: server.call("echo_async", 1), 1, work.LONE_CALLS
        )


class Caller:
    """The worker that makes the blocking calls, and empties the queue."""

    def run(self) -> None:
        RoleGroup("server").wait_ready(60)
        RoleGroup("producer").wait_ready(60)
        server = RoleGroup("server")[0]
        producer = RoleGroup("producer")[0]

        def call_echo_for_each(numbers: list[int]) -> list[int]:
            calls = [server.call("echo", number) for number in numbers]
            return [call.result() for call in calls]

        figures = work.measure_blocking_calls(
            lambda number: server.call("echo", number).result(),
            call_echo_for_each,
            lambda: server.call("add_up", work.ARRAY).result(),
        )
        figures[work.ASYNC_CALL] = 1e6 * producer.call("time_async_call").result()

        queue = DataQueue("items")
        produced = producer.call("produce")
        queue.get(1)
        further_items = work.count_items() - 1
        began = time.perf_counter()
        for _ in range(further_items):
            queue.get(1)
        figures[work.QUEUE] = further_items / (time.perf_counter() - began)
        produced.result()
        timing.write_figures(figures)
