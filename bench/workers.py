"""Measure 8 workers that a program creates, beside 8 actors of Ray and of Monarch.

`workers_ray.py` runs on Ray and on the `ray` shim, and `workers_group.py` uses a `WorkerGroup`.
Ray must not see a network, and our sides are measured under the same conditions.
"""

from __future__ import annotations

import sys
from functools import partial

from bench import common, peers
from bench.common import Side
from bench.results import Row
from bench.workers_ray import CREATE, PUT
from runtime.base import ray_path

GROUP = "WorkerGroup"
OUR_RAY = "the ray shim"


def measure_group() -> common.Metrics:
    return peers.run_offline(sys.executable, "bench.workers_group")


def measure_our_ray() -> common.Metrics:
    return peers.run_offline(sys.executable, "bench.workers_ray", [ray_path.FOLDER])


def measure_rows(turns: int = 5) -> list[Row]:
    ray_python = peers.prepare_python("ray")
    monarch_python = peers.prepare_python("torchmonarch")
    sides = [
        Side(GROUP, measure_group),
        Side(OUR_RAY, measure_our_ray),
        Side(peers.RAY, partial(peers.run_offline, ray_python, "bench.workers_ray")),
        Side(peers.MONARCH, partial(peers.run_offline, monarch_python, "bench.workers_monarch")),
    ]
    figures = common.take_turns("workers", sides, turns)
    all_peers = [peers.RAY, peers.MONARCH]
    return [
        Row("create 8 workers and call them", figures, CREATE, "s", all_peers, ours=GROUP),
        Row("64 MiB by `ray.put` to 8 readers", figures, PUT, "ms", [peers.RAY], ours=OUR_RAY),
    ]
