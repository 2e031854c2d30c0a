"""This is the program of the jobs that `bench.overload` launches.

The role "producer" is `produce`. The role "consumer" is `Consumer`, or `QueueConsumer` where a
queue lies between them.

`BENCH_KIND` says how items travel, `BENCH_ITEM_KIB` how large they are, `BENCH_SECONDS` for how
long. Every item has its number, and the consumer counts those that do not come next. The event
loops of both processes ask the control plane something every 20 ms, as heartbeats do, first idle
and then under load.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench import timing
from runtime import DataQueue, RoleGroup, kv, rpc
from runtime.calls import context

KIND = os.environ.get("BENCH_KIND", "cast")
ITEM = int(os.environ.get("BENCH_ITEM_KIB", "32")) * 1024
SECONDS = float(os.environ.get("BENCH_SECONDS", "60"))
CONSUMED_PER_S = 500 if ITEM < 1 << 20 else 50
PRODUCED_PER_S = 10 * CONSUMED_PER_S
WARM = 0.2
"""The part of the time after which memory should not grow any more."""
BEAT_S = 0.02
HANDED = "items/s handed over"
_QUEUED_BYTES = 16 << 20


def open_queue(owner: bool) -> DataQueue[Any]:
    return DataQueue("overload", owner, 100_000, max_bytes=_QUEUED_BYTES)


class HeartbeatProbe:
    """A task that queries the control plane as often as heartbeats do, and records the delays.

    A delay counts from the time at which the query should have been sent.
    """

    def __init__(self) -> None:
        self.delays: list[float] = []
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self.delays = []
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> list[float]:
        if self._task is not None:
            # A short turn on a busy machine may end before there are two delays to compare.
            while len(self.delays) < 2 and not self._task.done():
                await asyncio.wait({self._task}, timeout=BEAT_S)
            self._task.cancel()
            await asyncio.wait({self._task})
        return self.delays

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        planned = loop.time()
        while True:
            planned += BEAT_S
            await asyncio.sleep(planned - loop.time())
            await kv.get_async("beat")
            self.delays.append(loop.time() - planned)


class Consumer:
    """A worker that takes at most `CONSUMED_PER_S` items a second, one at a time."""

    def __init__(self) -> None:
        self._next = self._wrong = 0
        self._beats = HeartbeatProbe()

    @rpc
    def take(self, number: int, payload: bytes) -> None:
        self._wrong += number != self._next or len(payload) != ITEM
        self._next = number + 1
        time.sleep(1 / CONSUMED_PER_S)

    @rpc
    async def taken(self) -> tuple[int, int]:
        """Return how many items have come so far, and how many of them were out of order."""
        return self._next, self._wrong

    @rpc
    async def begin(self) -> None:
        await self._beats.start()

    @rpc
    async def end(self) -> list[float]:
        return await self._beats.stop()


class QueueConsumer(Consumer):
    """A consumer that owns a queue and takes its items from there."""

    def setup(self) -> None:
        self._queue = open_queue(owner=True)

    def run(self) -> None:
        while True:
            for number, payload in self._queue.get():
                self.take(number, payload)


def produce() -> None:
    """Measure heartbeat delays when idle and under overload, and check that every item came."""
    consumer = RoleGroup("consumer")[0]
    beats = HeartbeatProbe()
    loop = context.get_current().loop

    def measured(work: Callable[[], Any]) -> tuple[Any, list[float], list[float]]:
        consumer.call("begin").result(timeout=30)
        asyncio.run_coroutine_threadsafe(beats.start(), loop).result(30)
        result = work()
        own_delays = asyncio.run_coroutine_threadsafe(beats.stop(), loop).result(30)
        return result, own_delays, consumer.call("end").result(timeout=60)

    _, *idle = measured(lambda: time.sleep(timing.scale_seconds(2.0)))
    sent, *loaded = measured(lambda: overrun(consumer))
    began = time.monotonic()
    while True:
        taken, misordered = consumer.call("taken").result(timeout=60)
        assert not misordered, f"{misordered} of {taken} items came out of order"
        if taken == sent:
            break
        assert time.monotonic() - began < 60, f"{sent} items were sent, {taken} came"
        time.sleep(0.1)
    usual = [statistics.median(quiet) for quiet in idle]
    figures = {
        timing.BEAT_P99: compute_worst_delay(loaded, usual),
        timing.IDLE_P99: compute_worst_delay(idle, usual),
    }
    timing.write_figures(figures | {HANDED: sent / SECONDS})


def compute_worst_delay(delays: list[list[float]], usual: list[float]) -> float:
    """Return the largest excess, in ms, of a process's 99th percentile over its usual delay."""
    pairs = zip(delays, usual, strict=True)
    return 1e3 * max(statistics.quantiles(late, n=100)[98] - least for late, least in pairs)


def overrun(consumer: Any) -> int:
    """Offer items ten times faster than they are taken, and return how many were sent."""
    send = make_sender(consumer)
    payload = os.urandom(ITEM)
    began = time.monotonic()
    sent = 0
    warm = False
    while True:
        now = time.monotonic() - began
        if now >= SECONDS:
            break
        send(sent, payload)
        sent += 1
        if not warm and now > SECONDS * WARM:
            warm = True
            Path("warm").touch()
        time.sleep(max(0.0, sent / PRODUCED_PER_S - (time.monotonic() - began)))
    Path("produced").touch()
    return sent


def make_sender(consumer: Any) -> Callable[[int, bytes], None]:
    """Return the function that sends one item in the way that `KIND` names."""
    if KIND == "queue":
        data_queue = open_queue(owner=False)
        return lambda number, payload: data_queue.put((number, payload))
    if KIND == "cast":
        return lambda number, payload: consumer.cast("take", number, payload)
    calls: deque[Any] = deque()

    def call(number: int, payload: bytes) -> None:
        calls.append(consumer.call("take", number, payload))
        while calls[0].done():
            calls.popleft().result()

    return call
