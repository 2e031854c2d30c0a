"""Time a program for Ray core, on whichever package `ray` stands first on the import path."""

from __future__ import annotations

import time
from typing import Any

from bench import offline, timing

WORKERS = 8
VALUE_BYTES = 64 * timing.MIB
PAGE_BYTES = 4096

CREATE = "create 8 workers and call them, s"
PUT = "64 MiB by put to 8 readers, ms"


class Reader:
    """The worker of all sides."""

    def echo(self, number: int) -> int:
        return number

    def read(self, array: Any) -> int:
        """Read from each page of `array`, so that a mapping alone does not count as a transfer."""
        return int(array[::PAGE_BYTES].sum())


def measure() -> dict[str, float]:
    """Start a job or a cluster, and return the figures of each operation in it."""
    import numpy
    import ray

    ray.init(num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1")
    began = time.perf_counter()
    actor_class = ray.remote(Reader)
    actors = [actor_class.remote() for _ in range(WORKERS)]
    assert ray.get([actor.echo.remote(1) for actor in actors]) == [1] * WORKERS
    figures = {CREATE: time.perf_counter() - began}

    array = numpy.ones(VALUE_BYTES, dtype=numpy.uint8)

    def put_to_all() -> list[int]:
        reference = ray.put(array)
        return ray.get([actor.read.remote(reference) for actor in actors])

    page_counts = [VALUE_BYTES // PAGE_BYTES] * WORKERS
    figures[PUT] = 1e3 * timing.time_median(put_to_all, page_counts, 30)
    ray.shutdown()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
