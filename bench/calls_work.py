"""Define the work that every side of `bench.calls` does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy

from bench import timing

LONE_CALL = "one call, µs"
ASYNC_CALL = "one call between async handlers, µs"
BURST = "1,000 calls at once, ms"
ARRAY_CALL = "a call with 1 MiB, µs"
QUEUE = "a queue, items/s"

LONE_CALLS = 1500
BURSTS = 4
ARRAY_CALLS = 200
NUMBERS = list(range(1000))
"""The arguments of the calls of one burst."""
ARRAY = numpy.ones(timing.MIB // 8, dtype=numpy.int64)
ITEM = bytes(1024)
QUEUE_SIZE = 10_000


def count_items() -> int:
    """Return how many items go through the queue."""
    return timing.scale_count(2000, least=10)


def echo(number: int) -> int:
    return number


def add_up(array: Any) -> int:
    """Read every byte of `array`, so that a mapping alone does not count as a transfer."""
    return int(array.sum())


def measure_blocking_calls(
    call_echo: Callable[[int], int],
    call_echo_for_each: Callable[[list[int]], list[int]],
    call_add_up: Callable[[], int],
) -> dict[str, float]:
    """Return the figures of a side whose caller waits for its answers as a plain script does."""
    return {
        LONE_CALL: 1e6 * timing.time_median(lambda: call_echo(1), 1, LONE_CALLS),
        BURST: 1e3 * timing.time_median(lambda: call_echo_for_each(NUMBERS), NUMBERS, BURSTS),
        ARRAY_CALL: 1e6 * timing.time_median(call_add_up, ARRAY.size, ARRAY_CALLS),
    }
