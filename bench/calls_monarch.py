"""Run Monarch's side of `bench.calls`."""

from __future__ import annotations

from typing import Any

from monarch.actor import Actor, endpoint, shutdown_context, this_host

from bench import calls_work as work
from bench import offline, timing


class MonarchServer(Actor):
    """The actor that answers the blocking calls."""

    @endpoint
    def echo(self, number: int) -> int:
        return number

    @endpoint
    def add_up(self, array: Any) -> int:
        return work.add_up(array)


class AsyncMonarchActor(Actor):
    """Both ends of an async call. One actor cannot have plain and async endpoints."""

    @endpoint
    async def echo(self, number: int) -> int:
        return number

    @endpoint
    async def time_async_call(self, server: Any) -> float:
        return await timing.time_median_async(lambda: server.echo.call_one(1), 1, work.LONE_CALLS)


def spawn_in_new_process(name: str, actor_class: type[Actor]) -> Any:
    return this_host().spawn_procs({name: 1}).spawn(name, actor_class)


def measure() -> dict[str, float]:
    server = spawn_in_new_process("server", MonarchServer)

    def call_echo_for_each(numbers: list[int]) -> list[int]:
        futures = [server.echo.call_one(number) for number in numbers]
        return [future.get() for future in futures]

    figures = work.measure_blocking_calls(
        lambda number: server.echo.call_one(number).get(),
        call_echo_for_each,
        lambda: server.add_up.call_one(work.ARRAY).get(),
    )

    async_server = spawn_in_new_process("async_server", AsyncMonarchActor)
    caller = spawn_in_new_process("caller", AsyncMonarchActor)
    figures[work.ASYNC_CALL] = 1e6 * caller.time_async_call.call_one(async_server).get()
    shutdown_context().get()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
