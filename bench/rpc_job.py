"""These are the programs of the jobs that `bench.rpc` and `bench.group` launch.

Run as `-m bench.rpc_job METHOD [all]` it is the caller: a coroutine on the loop of its own node.
`block` and `block_all` are plain callers, whose answers are waited for with `.result()`. They call
the role "server": one member as fast as they can, or all members and gather.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections import deque
from collections.abc import Callable

from bench import timing
from bench.timing import CALLS, OUTSTANDING, PAYLOAD
from runtime import Node, RoleActor, RoleGroup, rpc

LIMIT_S = 30.0
"""The deadline that travels with every call."""


class Server:
    """A worker that returns what it is sent, from an async or a sync handler."""

    @rpc
    async def echo(self, payload: bytes) -> bytes:
        return payload

    @rpc
    def plain_echo(self, payload: bytes) -> bytes:
        return payload


class BusyServer(Server):
    """A server whose main thread runs pure Python beside the handlers, as a trainer's does."""

    def run(self) -> None:
        timing.spin()


async def call_one(method: str) -> dict[str, float]:
    async with Node.from_env() as node:
        return await timing.measure_calls(
            lambda: node.endpoint.call("server-0", method, (PAYLOAD,), timeout=LIMIT_S)
        )


async def call_all(method: str) -> dict[str, float]:
    """Measure awaited calls of `method` on all members."""
    async with Node.from_env():
        group = RoleGroup("server").options(timeout=LIMIT_S)

        async def ask_all() -> bytes:
            *_, last = await group.call(method, PAYLOAD)
            return last

        return timing.compute_percentiles(
            await timing.time_sequential_calls(ask_all, timing.scale_count(1000, 20))
        )


def block() -> None:
    """Measure blocking calls of `BENCH_METHOD` on one member: sequential, then 1,000 at a time."""
    method = os.environ["BENCH_METHOD"]
    actor = RoleGroup("server")[0].options(timeout=LIMIT_S)

    def ask() -> None:
        assert actor.call(method, PAYLOAD).result() == PAYLOAD

    figures = timing.compute_percentiles(time_blocking_calls(ask, timing.scale_count(3000, 20)))
    timing.write_figures(figures | {CALLS: measure_throughput(actor, method)})


def block_all() -> None:
    """Measure blocking calls of `echo` on all members."""
    group = RoleGroup("server").options(timeout=LIMIT_S)

    def ask_all() -> None:
        assert group.call("echo", PAYLOAD).result()[-1] == PAYLOAD

    timing.write_figures(
        timing.compute_percentiles(time_blocking_calls(ask_all, timing.scale_count(1000, 20)))
    )


def time_blocking_calls(ask: Callable[[], None], count: int) -> list[float]:
    """Return the seconds of each of `count` calls, after a tenth as many to warm up."""
    for _ in range(count // 10 + 1):
        ask()
    seconds = []
    for _ in range(count):
        began = time.perf_counter()
        ask()
        seconds.append(time.perf_counter() - began)
    return seconds


def measure_throughput(actor: RoleActor, method: str) -> float:
    """Return the calls per second with `OUTSTANDING` calls pending at all times."""
    calls = deque(actor.call(method, PAYLOAD) for _ in range(OUTSTANDING))
    answered = 0
    began = time.perf_counter()
    for_s = timing.scale_seconds(2.0)
    while time.perf_counter() - began < for_s:
        calls.popleft().result()
        answered += 1
        calls.append(actor.call(method, PAYLOAD))
    rate = answered / (time.perf_counter() - began)
    for call in calls:
        call.result()
    return rate


if __name__ == "__main__":
    calls = call_all if "all" in sys.argv[2:] else call_one
    timing.write_figures(asyncio.run(calls(sys.argv[1])))
