"""Time a program for Ray core, on whichever package `ray` stands first on the import path.

`bench.as_ray` runs it, without a network, in the folder into which it writes its figures.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any

from bench import offline, timing

ACTORS = 8
VALUE_BYTES = 64 * timing.MIB
PAGE_BYTES = 4096

START = "from init to 8 answering actors, s"
LONE_CALL = "a lone call, µs"
BURST = "1,000 outstanding calls, ms"
PUT = "64 MiB by put to 8 readers, ms"
LONE_TASK = "a lone task, µs"


class Reader:
    """The actor of both sides."""

    def echo(self, payload: bytes) -> bytes:
        return payload

    def read(self, array: Any) -> int:
        """Read from each page of `array`, so that a mapping alone does not count as a transfer."""
        return int(array[::PAGE_BYTES].sum())


def echo(payload: bytes) -> bytes:
    """Return `payload`. This is the task of both sides."""
    return payload


def time_median(work: Callable[[], object], expected: object, count: int) -> float:
    """Return the median seconds of `work`, after a tenth as many runs whose results are checked."""
    count = timing.scale_count(count, least=3)
    for _ in range(count // 10 + 1):
        assert work() == expected
    durations = []
    for _ in range(count):
        started_at = time.perf_counter()
        work()
        durations.append(time.perf_counter() - started_at)
    return statistics.median(durations)


def measure() -> dict[str, float]:
    """Start a job or a cluster, and return the figures of each operation in it."""
    import numpy
    import ray

    started_at = time.perf_counter()
    ray.init(num_cpus=ACTORS, include_dashboard=False, _node_ip_address="127.0.0.1")
    actor_class = ray.remote(Reader)
    actors = [actor_class.remote() for _ in range(ACTORS)]
    ray.get([actor.echo.remote(timing.PAYLOAD) for actor in actors])
    figures = {START: time.perf_counter() - started_at}

    array = numpy.ones(VALUE_BYTES, dtype=numpy.uint8)
    task = ray.remote(echo)

    def call_once() -> bytes:
        return ray.get(actors[0].echo.remote(timing.PAYLOAD))

    def call_in_burst() -> list[bytes]:
        return ray.get([actors[0].echo.remote(timing.PAYLOAD) for _ in range(timing.OUTSTANDING)])

    def put_to_all() -> list[int]:
        reference = ray.put(array)
        return ray.get([actor.read.remote(reference) for actor in actors])

    def run_task() -> bytes:
        return ray.get(task.remote(timing.PAYLOAD))

    answers = [timing.PAYLOAD] * timing.OUTSTANDING
    page_counts = [VALUE_BYTES // PAGE_BYTES] * ACTORS
    figures[LONE_CALL] = 1e6 * time_median(call_once, timing.PAYLOAD, 2000)
    figures[BURST] = 1e3 * time_median(call_in_burst, answers, 10)
    figures[PUT] = 1e3 * time_median(put_to_all, page_counts, 30)
    figures[LONE_TASK] = 1e6 * time_median(run_task, timing.PAYLOAD, 500)
    ray.shutdown()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
