"""A group of 8 workers beside 8 actors of Ray: `python -m bench.worker_groups PYTHON`, of an
environment that has Ray.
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
    def take(self, data: Any = None) -> int:
        return 0 if data is None else int(data[::4096].sum())  # each page is touched

    def meet(self, gate: Any) -> float:
        """Seconds for one barrier. Ray has none: its users make one of an actor."""
        package, found = import_module("ray" if gate else "runtime"), []
        for _ in range(300):
            begun = time.perf_counter()
            package.get(gate.arrive.remote()) if gate else package.barrier("b")
            found.append(time.perf_counter() - begun)
        return statistics.median(found)


class Gate:
    def __init__(self) -> None:
        self.barrier = asyncio.Barrier(8)

    async def arrive(self) -> None:
        await self.barrier.wait()


def ours() -> Callable[[], Callable[..., Any]]:
    import runtime

    (cluster := runtime.VirtualCluster([8])).get_placement_groups()

    def create() -> Callable[..., Any]:
        group = runtime.WorkerGroup(cluster, Worker)
        return lambda *data, meet=False: group.run_all_workers_single_data(
            *("meet", None) if meet else ("take", *data)
        )

    return create


def theirs() -> Callable[[], Callable[..., Any]]:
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
    import numpy

    def seconds(times: int, *data: Any) -> float:
        found = []
        for _ in range(times):
            begun = time.perf_counter()
            call(*data)
            found.append(time.perf_counter() - begun)
        return statistics.median(found)

    begun, create, started = time.perf_counter(), start(), time.perf_counter()
    (call := create())()
    return {
        "start, create and call": time.perf_counter() - begun,
        "create and call": time.perf_counter() - started,
        "barrier": max(call(meet=True)),
        "call all": seconds(500),
        "64 MiB to all": seconds(30, numpy.ones(64 << 20, "u1")),
    }


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit("usage: python -m bench.worker_groups PYTHON_WITH_RAY")
    if sys.argv[1] in ("ours", "theirs"):
        return print(json.dumps(measure(globals()[sys.argv[1]])))

    def run(python: str, side: str) -> dict[str, float]:
        # Ray must not see a network, and our side is measured under the same conditions.
        command = offline.wrap([python, "-m", "bench.worker_groups", side])
        out = subprocess.check_output(command, text=True)
        return json.loads(next(line for line in out.splitlines() if line.startswith("{")))

    turns = [(run(sys.executable, "ours"), run(sys.argv[1], "theirs")) for _ in range(3)]
    for what in turns[0][0]:
        print(
            f"{what}: {statistics.median(ray[what] / own[what] for own, ray in turns):.1f} × as "
            f"fast ({1000 * turns[-1][0][what]:.1f} ms)"
        )


if __name__ == "__main__":
    main()
