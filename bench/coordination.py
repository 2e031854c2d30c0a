"""Measure a barrier and a `get` of eight workers, beside TCPStore and gloo in the same job."""

from __future__ import annotations

import itertools
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable

import torch.distributed as dist

import runtime
from bench import common, timing
from bench.results import Row

WORKERS = 8


def connect_to_store(rank: int) -> dist.TCPStore:
    """Start a TCPStore in rank 0, and return this rank's client of it."""
    if rank == 0:
        server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        runtime.kv.put("port", server.port)
    runtime.barrier("listening")
    return server if rank == 0 else dist.TCPStore("127.0.0.1", runtime.kv.get("port"))


def time_round(operation: Callable[[], object]) -> float:
    """Return the mean milliseconds in which all workers do `operation` once."""
    rounds = timing.scale_count(500)
    operation()
    dist.barrier()
    began = time.perf_counter()
    for _ in range(rounds):
        operation()
    dist.barrier()
    return (time.perf_counter() - began) / rounds * 1e3


def work() -> None:
    rank = runtime.current_worker().actor_info.rank
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = connect_to_store(rank)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=WORKERS)
    store.set("key", "1")
    runtime.kv.put("key", "1")
    barrier_numbers = itertools.count()

    def wait_at_store() -> None:
        number = next(barrier_numbers)
        if store.add(f"arrived {number}", 1) == WORKERS:
            store.set(f"passed {number}", "1")
        store.wait([f"passed {number}"])

    cases = [
        ("runtime", "barrier", lambda: runtime.barrier("step")),
        ("TCPStore", "barrier", wait_at_store),
        ("gloo", "barrier", dist.barrier),
        ("runtime", "get", lambda: runtime.kv.get("key")),
        ("TCPStore", "get", lambda: store.get("key")),
    ]
    random.Random(store.port).shuffle(cases)  # The order is the same in all workers of a run.
    figures: dict[str, dict[str, float]] = defaultdict(dict)
    for side, metric, operation in cases:
        figures[side][metric] = time_round(operation)
    if rank == 0:
        timing.write_figures(figures)
    dist.destroy_process_group()


def measure_rows(turns: int = 5) -> list[Row]:
    role = common.format_role("worker", "bench.coordination:work", total=WORKERS, driver=True)
    figures = common.repeat_job_of_all_sides("coordination", role, turns)
    return [
        Row("a barrier of 8 workers", figures, "barrier", "ms", ["TCPStore", "gloo"]),
        Row("a `get` by each of them", figures, "get", "ms", ["TCPStore"]),
    ]
