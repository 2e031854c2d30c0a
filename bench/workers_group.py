"""Time the creation of a `WorkerGroup`, as `workers_ray.py` times that of actors."""

from __future__ import annotations

import time

import runtime
from bench import timing
from bench.workers_ray import CREATE, WORKERS, Reader


def measure() -> dict[str, float]:
    # This starts the job, as `ray.init` starts Ray.
    cluster = runtime.VirtualCluster([WORKERS])
    cluster.get_placement_groups()

    began = time.perf_counter()
    group = runtime.WorkerGroup(cluster, Reader)
    assert list(group.run_all_workers_single_data("echo", 1)) == [1] * WORKERS
    return {CREATE: time.perf_counter() - began}


if __name__ == "__main__":
    timing.write_figures(measure())
