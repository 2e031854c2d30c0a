"""Items a second through three stages, beside threads or processes joined by plain queues:
`python -m bench.dataflow`.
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


def same(item: Any) -> Any:
    return item


def ours(kind: Any, make: Callable[[int], Any]) -> float:
    env = kind("bench")
    items = env.from_collection(map(make, range(COUNT))).map(same).map(same).map(same).collect()
    seconds = env.submit().seconds  # with the start and end of all processes
    return len(items) / seconds


def plain(worker: Any, pipe: Any, make: Callable[[int], Any], count: int = COUNT // 5) -> float:
    def stage(get: Callable[[], Any], put: Callable[[Any], None]) -> None:
        for _ in range(count):
            put(same(get()))

    pipes, begun = [pipe(1024) for _ in range(4)], time.perf_counter()
    for ends in [
        (map(make, range(count)).__next__, pipes[0].put),
        *((a.get, b.put) for a, b in pairwise(pipes)),
    ]:
        worker(target=stage, args=ends).start()
    stage(pipes[-1].get, [].append)
    return count / (time.perf_counter() - begun)


def main() -> None:
    forked = multiprocessing.get_context("fork")
    for kind, *peer in [
        (runtime.LocalEnvironment, threading.Thread, queue.Queue),
        (runtime.Environment, forked.Process, forked.Queue),
    ]:
        for what, make in {
            "numbers": int,
            "dicts": lambda n: {"id": n, "text": "some words of text"},
        }.items():
            own, other = map(
                statistics.median,
                zip(*((ours(kind, make), plain(*peer, make)) for _ in range(3)), strict=True),
            )
            print(f"{kind.__name__}, {what}: {own:,.0f}/s, {own / other:.2f} × plain queues")


if __name__ == "__main__":
    main()
