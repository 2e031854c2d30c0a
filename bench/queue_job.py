"""This is the program of the jobs that `bench.queue` launches.

It runs as `-m bench.queue_job producer|consumer MODE PLACE`.

MODE: `blocking` is a plain script; `async` a coroutine on the loop of its own node, which awaits
each put; `ahead` makes up to 100 puts before it awaits the first of them. PLACE of the owner of the
queues: `consumer`, or `apart`, in a third process (`Owner`). The consumer writes the figures.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NamedTuple

import numpy

from bench import timing
from bench.raw_queue import BATCH, LARGE, ONE, POOL, WAKE_P50, WAKE_P99, make_item_pool
from bench.timing import MIB
from runtime import DataQueue, Node, rpc

AHEAD = 100


class Phase(NamedTuple):
    """One part of a turn: `puts` puts of `batch` items each, through a queue of `size` items."""

    name: str
    size: int
    puts: int
    batch: int = 1


PHASES = (
    Phase(ONE, 1000, timing.scale_count(30_000, 100)),
    Phase(BATCH, 10_000, timing.scale_count(5000, 20), 100),
    Phase(WAKE_P50, 1000, timing.scale_count(500, 20)),
    Phase(LARGE, 16, timing.scale_count(800, 20)),
)


def open_queue(phase: Phase, owner: bool) -> DataQueue[Any]:
    return DataQueue(f"bench-{PHASES.index(phase)}", is_master=owner, size=phase.size)


class Owner:
    """A worker that holds the queues in a process of its own."""

    def setup(self) -> None:
        self._queues = [open_queue(phase, owner=True) for phase in PHASES]

    @rpc
    def depths(self) -> list[int]:
        return [queue.qsize() for queue in self._queues]


class QueueEnd(NamedTuple):
    """The operations on a queue, as the producer or the consumer uses them in one mode."""

    put: Callable[..., Awaitable[Any]]
    get: Callable[[int], Awaitable[list[Any]]]
    pause: Callable[[float], Awaitable[None]]
    flush: Callable[[], Awaitable[None]] | None = None
    """A function that waits for the puts that are still pending."""


def make_blocking_end(data_queue: DataQueue[Any]) -> QueueEnd:
    """Return operations that block the thread and never suspend."""

    async def put(*items: Any) -> None:
        data_queue.put(*items)

    async def get(most: int) -> list[Any]:
        return data_queue.get(most)

    async def pause(seconds: float) -> None:
        threading.Event().wait(seconds)

    return QueueEnd(put, get, pause)


def make_async_end(data_queue: DataQueue[Any]) -> QueueEnd:
    return QueueEnd(data_queue.put_async, data_queue.get_async, asyncio.sleep)


def make_ahead_end(data_queue: DataQueue[Any]) -> QueueEnd:
    """Return operations whose `put` waits only when more than `AHEAD` puts are pending."""
    waiting: deque[Awaitable[None]] = deque()

    async def put(*items: Any) -> None:
        waiting.append(data_queue.put_async(*items))
        if len(waiting) > AHEAD:
            await waiting.popleft()

    async def flush() -> None:
        while waiting:
            await waiting.popleft()

    return QueueEnd(put, data_queue.get_async, asyncio.sleep, flush)


async def produce(phase: Phase, end: QueueEnd) -> None:
    """Put all items of `phase`."""
    if phase.name == WAKE_P50:
        await end.put(0.0)
        await end.pause(0.3)
        for _ in range(phase.puts):
            await end.pause(0.003)
            await end.put(time.perf_counter())
    elif phase.name == LARGE:
        arrays = [numpy.full(MIB, value, dtype=numpy.uint8) for value in range(128)]
        for number in range(phase.puts):
            await end.put(arrays[number % 128])
    else:
        pool = make_item_pool()
        batch = phase.batch
        for number in range(phase.puts):
            offset = number * batch % POOL
            await end.put(*pool[offset : offset + batch])


async def consume(phase: Phase, end: QueueEnd) -> dict[str, float]:
    """Get all items of `phase`, check their order, and return the phase's figures."""
    total = phase.puts * phase.batch
    if phase.name == WAKE_P50:
        waits = []
        await end.get(1)
        for _ in range(total):
            (put_at,) = await end.get(1)
            waits.append(time.perf_counter() - put_at)
        return timing.compute_percentiles(waits, WAKE_P50, WAKE_P99)
    received = len(await end.get(1))
    while phase.name == LARGE and received < total // 4:  # as for arguments: memory that is warm
        received += len(await end.get(1))
    unmeasured = received
    began = time.perf_counter()
    while received < total:
        items = await end.get(phase.batch)
        first = items[0]
        if phase.name == LARGE:
            number = first[0]
            expected = received % 128
        else:
            number = int.from_bytes(first[:8], "little")
            expected = received % POOL
        assert number == expected, f"item {number} at {received}"
        received += len(items)
    rate = (received - unmeasured) / (time.perf_counter() - began)
    if phase.name == LARGE:
        return {phase.name: rate * MIB / 1e9}
    return {phase.name: rate}


async def run_phases(role: str, owner: bool, end_of: Callable[[DataQueue[Any]], QueueEnd]) -> None:
    """Run all phases as the producer or as the consumer."""
    queues = [open_queue(phase, owner) for phase in PHASES]
    figures: dict[str, float] = {}
    for phase, data_queue in zip(PHASES, queues, strict=True):
        end = end_of(data_queue)
        if role == "producer":
            await produce(phase, end)
            if end.flush is not None:
                await end.flush()
        else:
            figures |= await consume(phase, end)
    if role == "consumer":
        timing.write_figures(figures)


async def run_on_own_node(
    role: str, owner: bool, end_of: Callable[[DataQueue[Any]], QueueEnd]
) -> None:
    async with Node.from_env():
        await run_phases(role, owner, end_of)


def run_blocking(program: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, without an event loop."""
    try:
        program.send(None)
    except StopIteration:
        return
    raise AssertionError("plain code has suspended")


def main(role: str, mode: str, place: str) -> None:
    owner = role == place
    if mode == "blocking":
        run_blocking(run_phases(role, owner, make_blocking_end))
    else:
        end_of = make_ahead_end if mode == "ahead" else make_async_end
        asyncio.run(run_on_own_node(role, owner, end_of))


if __name__ == "__main__":
    main(*sys.argv[1:4])
