"""Define the work that every system of `bench.hosts` does: a caller, and four workers elsewhere."""

from __future__ import annotations

import socket
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any, NamedTuple

import numpy

from bench import timing
from bench.timing import MIB

CALLER_HOST = "host1"
WORKER_HOST = "host2"
WORKERS = 4
QUEUE_SIZE = 16
CONTROL_SOCKET = "control"
"""The file in the caller's working directory by which `bench.hosts` names the next case."""

PAGE_BYTES = 4096
ITEM_BYTES = 8 * MIB
BATCH_ARRAY_BYTES = MIB // 4
SHARD_BYTES = timing.scale_count(4) * ITEM_BYTES
LARGE_BYTES = WORKERS * SHARD_BYTES
LONE_CALLS = timing.scale_count(300, least=3)
MIB_CALLS = timing.scale_count(32, least=3)


@cache
def make_array(size: int) -> numpy.ndarray:
    return numpy.ones(size, numpy.uint8)


@cache
def make_batch() -> list[numpy.ndarray]:
    count = LARGE_BYTES // BATCH_ARRAY_BYTES
    return [numpy.ones(BATCH_ARRAY_BYTES, numpy.uint8) for _ in range(count)]


def touch(value: Any) -> int:
    """Read from every page of an array or a list of them, and return their size.

    So a mapping alone does not count as a transfer.
    """
    if isinstance(value, list):
        return sum(map(touch, value))
    return int(numpy.asarray(value)[::PAGE_BYTES].sum()) * PAGE_BYTES


class Worker:
    """The handlers of all systems."""

    def echo(self, number: int) -> int:
        return number

    def take(self, value: Any) -> int:
        return touch(value)

    def give(self, size: int) -> Any:
        return make_array(size)

    def produce(self, size: int, count: int) -> None:
        put = self.open_queue()
        for _ in range(count):
            put(self.give(size))

    def open_queue(self) -> Callable[[Any], object]:
        """Return the function that puts an item into the queue on the caller's host."""
        raise NotImplementedError


class Caller:
    """What the cases need of a system."""

    def call(self, rank: int, method: str, *args: Any) -> Any:
        """Begin a call, and return what `wait` takes."""
        raise NotImplementedError

    def wait(self, call: Any) -> Any:
        return call.result()

    def wait_all(self, calls: Sequence[Any]) -> list[Any]:
        return [self.wait(call) for call in calls]

    def call_all(self, method: str, value: Any) -> list[Any]:
        """Call all workers with one argument, and return their results."""
        return self.wait_all([self.call(rank, method, value) for rank in range(WORKERS)])

    def put(self, value: Any) -> Any:
        """Return a reference to `value` that can be an argument."""
        raise NotImplementedError

    def get_item(self) -> Any:
        """Take the next item from the queue."""
        raise NotImplementedError


def time_checked(work: Callable[[], object], expected: object, count: int = 1) -> float:
    """Return the median seconds of `work`, and check each of its results."""
    durations = []
    for _ in range(count):
        began = time.perf_counter()
        found = work()
        durations.append(time.perf_counter() - began)
        assert found == expected, (found, expected)
    return statistics.median(durations)


def time_small_call(caller: Caller, rank: int = 0, count: int = LONE_CALLS) -> float:
    return time_checked(lambda: caller.wait(caller.call(rank, "echo", 1)), 1, count)


def time_small_beside_large(caller: Caller) -> float:
    """Return the 90th percentile of calls to one worker, while another returns a large result."""
    large_call = caller.call(0, "give", LARGE_BYTES)
    durations: list[float] = []
    with ThreadPoolExecutor(1) as thread:
        arrival = thread.submit(caller.wait, large_call)
        while not arrival.done() or not durations:
            durations.append(time_small_call(caller, rank=1, count=1))
            time.sleep(0.002)
    assert touch(arrival.result()) == LARGE_BYTES
    return sorted(durations)[int(0.9 * len(durations))]


def time_argument(caller: Caller, size: int, count: int = 1) -> float:
    array = make_array(size)
    return time_checked(lambda: caller.wait(caller.call(0, "take", array)), size, count)


def time_batch(caller: Caller) -> float:
    batch = make_batch()
    return time_checked(lambda: caller.wait(caller.call(0, "take", batch)), LARGE_BYTES)


def time_result(caller: Caller) -> float:
    def fetch() -> int:
        return touch(caller.wait(caller.call(0, "give", LARGE_BYTES)))

    return time_checked(fetch, LARGE_BYTES)


def time_scatter(caller: Caller) -> float:
    shards = make_array(LARGE_BYTES).reshape(WORKERS, -1)

    def scatter() -> list[int]:
        return caller.wait_all([caller.call(rank, "take", shards[rank]) for rank in range(WORKERS)])

    return time_checked(scatter, [SHARD_BYTES] * WORKERS)


def time_put(caller: Caller) -> float:
    array = make_array(SHARD_BYTES)

    def put_and_read() -> list[int]:
        reference = caller.put(array)
        return caller.wait_all([caller.call(rank, "take", reference) for rank in range(WORKERS)])

    return time_checked(put_and_read, [SHARD_BYTES] * WORKERS)


def time_same_argument(caller: Caller) -> float:
    array = make_array(SHARD_BYTES)
    return time_checked(lambda: caller.call_all("take", array), [SHARD_BYTES] * WORKERS)


def time_queue(caller: Caller) -> float:
    count = LARGE_BYTES // ITEM_BYTES
    began = time.perf_counter()
    production = caller.call(0, "produce", ITEM_BYTES, count)
    for _ in range(count):
        assert touch(caller.get_item()) == ITEM_BYTES
    seconds = time.perf_counter() - began
    caller.wait(production)
    return seconds


class Case(NamedTuple):
    """The work of one row."""

    time: Callable[[Caller], float]
    size: int = 0
    """The bytes that the other host gets in that time, or 0 if the time is a latency."""


LARGE_ARGUMENT = "an argument of 128 MiB"
SMALLER_ARGUMENT = "an argument of 8 MiB"
BATCH = "an argument of 512 arrays of 256 KiB"
PUT = "`put` of 32 MiB, with 4 readers"
QUEUE = "a queue with items of 8 MiB"
CASES = {
    "one small call": Case(time_small_call),
    "a small call beside a large one, 90th percentile": Case(time_small_beside_large),
    "an argument of 1 MiB": Case(partial(time_argument, size=MIB, count=MIB_CALLS), MIB),
    SMALLER_ARGUMENT: Case(partial(time_argument, size=ITEM_BYTES), ITEM_BYTES),
    LARGE_ARGUMENT: Case(partial(time_argument, size=LARGE_BYTES), LARGE_BYTES),
    BATCH: Case(time_batch, LARGE_BYTES),
    "a result of 128 MiB": Case(time_result, LARGE_BYTES),
    "a scatter of 128 MiB to 4 workers": Case(time_scatter, LARGE_BYTES),
    PUT: Case(time_put, SHARD_BYTES),
    "the same argument of 32 MiB to 4 workers": Case(time_same_argument, SHARD_BYTES),
    QUEUE: Case(time_queue, LARGE_BYTES),
}


def serve_cases(caller: Caller) -> None:
    """Run each case that `bench.hosts` names, and answer with its seconds and its size."""
    caller.wait_all([caller.call(rank, "echo", 0) for rank in range(WORKERS)])
    with socket.socket(socket.AF_UNIX) as control:
        control.connect(CONTROL_SOCKET)
        for line in control.makefile():
            case = CASES[line.strip()]
            seconds = case.time(caller)
            control.sendall(f"{seconds} {case.size}\n".encode())
