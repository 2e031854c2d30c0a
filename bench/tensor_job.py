"""This is the program of the jobs that `bench.tensor` launches.

`-m bench.tensor_job MIB WHAT` is the caller, and `Sink` is the role "sink", of two members. WHAT
"all" takes every figure and checks the views; "first" times only the first use of an open link.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import numpy

from bench import timing
from bench.raw_bulk import ALONE, FIRST, TOUCH, WARM, count_repetitions, make_sources, read
from bench.timing import MIB
from runtime import Node, RoleGroup, rpc

Call = Callable[[str, Any], Awaitable[Any]]
"""A function that starts a call of a method, with one array as the argument."""


class Sink:
    """A worker that receives arrays, and ignores, reads or keeps them."""

    def __init__(self) -> None:
        self._kept: Any = None

    @rpc
    async def sink(self, array: Any) -> int:
        return len(array)

    @rpc
    async def touch(self, array: Any) -> int:
        return read(array)

    @rpc
    async def keep(self, array: Any) -> None:
        self._kept = array

    @rpc
    async def scribble(self) -> None:
        """Write all over what was kept."""
        self._kept[:] = 7

    @rpc
    async def kept(self) -> int:
        """Return the sum of the kept array, and release the array."""
        total = read(self._kept)
        self._kept = None
        return total


async def measure_arguments(call: Call, size: int) -> dict[str, float]:
    """Time the first call with `size` bytes, then many calls: one by one, and several at once."""
    arrays = make_sources(size)
    times = count_repetitions(size)
    figures = await measure_first_use(call, next(arrays))

    async def time_call(method: str) -> float:
        array = next(arrays)
        began = time.perf_counter()
        await call(method, array)
        return time.perf_counter() - began

    for name, method in ((ALONE, "sink"), (TOUCH, "touch")):
        seconds = [await time_call(method) for _ in range(times + 1)]
        figures[name] = timing.compute_gb_per_s(size, seconds[1:])  # the first call warms up
    at_once = max(1, min(8, 64 * MIB // size))
    if at_once == 1:
        return figures | {WARM: figures[ALONE]}
    began = time.perf_counter()
    await await_in_window((call("sink", next(arrays)) for _ in range(times)), at_once)
    return figures | {WARM: size * times / (time.perf_counter() - began) / 1e9}


async def measure_first_use(call: Call, array: Any) -> dict[str, float]:
    began = time.perf_counter()
    assert await call("sink", array) == len(array)
    return {FIRST: len(array) / (time.perf_counter() - began) / 1e9}


async def await_in_window(calls: Iterable[Awaitable[Any]], at_once: int) -> None:
    """Await all `calls`, with `at_once` of them pending at a time."""
    waiting: deque[Awaitable[Any]] = deque()
    for call in calls:
        waiting.append(call)
        if len(waiting) == at_once:
            await waiting.popleft()
    for call in waiting:
        await call


async def check_views(size: int) -> None:
    """Check that neither the other consumer nor the producer sees what one consumer writes."""
    group = RoleGroup("sink")
    array = numpy.ones(size, dtype=numpy.uint8)
    untouched = read(array)
    await group.call("keep", array)
    await group[0].call("scribble")
    seen = await group.call("kept")
    assert seen == [7 * untouched % 2**64, untouched], (
        f"{seen} from {untouched}: views are not apart"
    )
    assert read(array) == untouched, "the producer sees what a consumer wrote"


async def main(size: int, what: str) -> dict[str, float]:
    """Return the figures for arrays of `size` bytes."""
    async with Node.from_env():
        sink = RoleGroup("sink")[0]
        await RoleGroup("sink").wait_ready_async(30)
        if what == "first":
            await sink.call("sink", b"")
            return await measure_first_use(sink.call, next(make_sources(size)))
        figures = await measure_arguments(sink.call, size)
        await check_views(size)
        return figures


if __name__ == "__main__":
    timing.write_figures(asyncio.run(main(int(sys.argv[1]) * MIB, sys.argv[2])))
