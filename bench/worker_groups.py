"""Measure a group of 8 workers beside 8 actors of Ray.

Run it as `python -m bench.worker_groups PYTHON`, with the Python of an environment that has Ray.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

from bench import offline


class Worker:
    """The worker of both sides."""

    def take(self, data: Any = None) -> int:
        if data is None:
            return 0
        return int(data[::4096].sum())  # touches each page

    def meet(self, gate: Any) -> float:
        """Return the median seconds of a barrier. Ray has none, so it uses the actor `gate`."""
        package = import_module("ray" if gate else "runtime")
        durations = []
        for _ in range(300):
            begun = time.perf_counter()
            if gate:
                package.get(gate.arrive.remote())
            else:
                package.barrier("b")
            durations.append(time.perf_counter() - begun)
        return statistics.median(durations)


class Gate:
    """An actor that serves as a barrier, as Ray's users write one."""

    def __init__(self) -> None:
        self.barrier = asyncio.Barrier(8)

    async def arrive(self) -> None:
        await self.barrier.wait()


def start_ours() -> Callable[[], Callable[..., Any]]:
    """Start a cluster, and return a function that creates a group and returns its caller."""
    import runtime

    cluster = runtime.VirtualCluster([8])
    cluster.get_placement_groups()

    def create() -> Callable[..., Any]:
        group = runtime.WorkerGroup(cluster, Worker)

        def call(*data: Any, meet: bool = False) -> Any:
            if meet:
                return group.run_all_workers_single_data("meet", None)
            return group.run_all_workers_single_data("take", *data)

        return call

    return create


def start_ray() -> Callable[[], Callable[..., Any]]:
    """Start Ray, and return a function that creates the actors and returns their caller."""
    offline.require_isolation()
    import ray

    ray.init(num_cpus=8, include_dashboard=False, _node_ip_address="127.0.0.1")

    def create() -> Callable[..., Any]:
        actors = [ray.remote(Worker).remote() for _ in range(8)]

        def call(*data: Any, meet: bool = False) -> Any:
            if meet:
                gate = ray.remote(Gate).remote()
                return ray.get([actor.meet.remote(gate) for actor in actors])
            shared = list(map(ray.put, data))  # one copy for all
            return ray.get([actor.take.remote(*shared) for actor in actors])

        return call

    return create


def measure(start: Callable[[], Any]) -> dict[str, float]:
    """Return the seconds of each operation on the side that `start` starts."""
    import numpy

    def time_calls(times: int, *data: Any) -> float:
        durations = []
        for _ in range(times):
            begun = time.perf_counter()
            call(*data)
            durations.append(time.perf_counter() - begun)
        return statistics.median(durations)

    begun = time.perf_counter()
    create = start()
    started = time.perf_counter()
    call = create()
    call()
    return {
        "start, create and call": time.perf_counter() - begun,
        "create and call": time.perf_counter() - started,
        "barrier": max(call(meet=True)),
        "call all": time_calls(500),
        "64 MiB to all": time_calls(30, numpy.ones(64 << 20, "u1")),
    }


def main() -> None:
    """Run one side, or run both in turns and print the ratios."""
    if len(sys.argv) < 2:
        sys.exit("usage: python -m bench.worker_groups PYTHON_WITH_RAY")
    starters = {"ours": start_ours, "theirs": start_ray}
    if sys.argv[1] in starters:
        print(json.dumps(measure(starters[sys.argv[1]])))
        return

    def run(python: str, side: str) -> dict[str, float]:
        # Ray must not see a network, and our side is measured under the same conditions.
        command = offline.wrap([python, "-m", "bench.worker_groups", side])
        out = subprocess.check_output(command, text=True)
        return json.loads(next(line for line in out.splitlines() if line.startswith("{")))

    turns = [(run(sys.executable, "ours"), run(sys.argv[1], "theirs")) for _ in range(3)]
    for what in turns[0][0]:
        ratio = statistics.median(ray[what] / own[what] for own, ray in turns)
        last_ms = 1000 * turns[-1][0][what]
        print(f"{what}: {ratio:.1f} × as fast ({last_ms:.1f} ms)")


if __name__ == "__main__":
    main()
