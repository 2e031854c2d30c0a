"""Measure a pipeline of three stages, beside threads or processes joined by plain queues.

Run it as `python -m bench.dataflow`.
"""

from __future__ import annotations

import multiprocessing
import queue
import statistics
import threading
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import runtime

COUNT = 200_000


def pass_through(item: Any) -> Any:
    return item


def measure_ours(kind: Any, make: Callable[[int], Any]) -> float:
    """Return the items per second of a pipeline in an environment of the class `kind`."""
    env = kind("bench")
    items = (
        env.from_collection(map(make, range(COUNT)))
        .map(pass_through)
        .map(pass_through)
        .map(pass_through)
        .collect()
    )
    seconds = env.submit().seconds  # with the start and end of all processes
    return len(items) / seconds


def measure_plain(
    worker: Any, pipe: Any, make: Callable[[int], Any], count: int = COUNT // 5
) -> float:
    """Return the items per second of stages that run in `worker`s joined by `pipe`s."""

    def stage(get: Callable[[], Any], put: Callable[[Any], None]) -> None:
        for _ in range(count):
            put(pass_through(get()))

    pipes = [pipe(1024) for _ in range(4)]
    begun = time.perf_counter()
    source = map(make, range(count))
    worker(target=stage, args=(source.__next__, pipes[0].put)).start()
    for upstream, downstream in pairwise(pipes):
        worker(target=stage, args=(upstream.get, downstream.put)).start()
    stage(pipes[-1].get, [].append)
    return count / (time.perf_counter() - begun)


def main() -> None:
    """Compare both environments with plain queues, for two kinds of items."""
    forked = multiprocessing.get_context("fork")
    comparisons = [
        (runtime.LocalEnvironment, threading.Thread, queue.Queue),
        (runtime.Environment, forked.Process, forked.Queue),
    ]
    item_makers = {"numbers": int, "dicts": lambda n: {"id": n, "text": "some words of text"}}
    for kind, worker, pipe in comparisons:
        for what, make in item_makers.items():
            own_rates = []
            plain_rates = []
            for _ in range(3):
                own_rates.append(measure_ours(kind, make))
                plain_rates.append(measure_plain(worker, pipe, make))
            own = statistics.median(own_rates)
            other = statistics.median(plain_rates)
            print(f"{kind.__name__}, {what}: {own:,.0f}/s, {own / other:.2f} × plain queues")


if __name__ == "__main__":
    main()
