"""Measure what a batch of `rollouts` costs several trainers, with `put` and without it.

The trainers run on one test host, and the rollout workers on another.
"""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path

from bench import common, timing, width_hosts
from bench.batches_job import RANKS, RESULT_BYTES, STEPS
from bench.common import Side
from bench.hosts import count_network_bytes
from bench.results import Row
from tests.support.hosts import Hosts, make_testbed

WITHOUT_PUT = "runtime, without `put`"
TRAFFIC = "bytes on the network for each byte of a batch"
GROWTH = "growth of a rank's memory, relative to its share"

_BATCH_SIZES = (128, 512)
_STEP_S = 6.0
"""A real step outlasts the 5 s for which a rank keeps fetched values for its host's other ranks."""
_WORKERS = 2


def measure_loop(hosts: Hosts, parent: Path, batch_size: int, uses_put: bool) -> common.Metrics:
    """Run the loop once. The figure of memory is that of the rank which has grown most."""
    batch_size = timing.scale_count(batch_size / RANKS) * RANKS
    trainers = common.format_role("trainer", "bench.batches_job:train", total=RANKS, driver=True)
    workers = common.format_role("rollout", "bench.batches_job:Rollout", total=_WORKERS)
    roles = [("trainer", RANKS), ("rollout", _WORKERS)]
    env = {
        "BENCH_BATCH_SIZE": str(batch_size),
        "BENCH_PUT": str(int(uses_put)),
        "BENCH_STEP_S": str(timing.scale_count(1000 * _STEP_S) / 1000),
    }
    folder = Path(tempfile.mkdtemp(dir=parent))

    bytes_before = count_network_bytes(hosts)
    width_hosts.run_job(hosts, folder, trainers + workers, roles, env)
    traffic = count_network_bytes(hosts) - bytes_before

    growths = [int((folder / f"growth-{rank}").read_text()) for rank in range(RANKS)]
    batch_bytes = batch_size * RESULT_BYTES
    return {
        TRAFFIC: traffic / (STEPS * batch_bytes),
        GROWTH: max(growths) / (batch_bytes / RANKS),
    }


def measure_rows(turns: int = 1) -> list[Row]:
    rows = []
    with common.make_workdir() as folder, make_testbed(folder, count=2) as hosts:
        for batch_size in _BATCH_SIZES:
            measure = partial(measure_loop, hosts, folder, batch_size)
            sides = [
                Side("runtime", partial(measure, uses_put=True)),
                Side(WITHOUT_PUT, partial(measure, uses_put=False)),
            ]
            figures = common.take_turns(f"batches of {batch_size}", sides, turns)
            size = f"{batch_size} prompts, {batch_size * RESULT_BYTES / 1e6:.0f} MB"
            for metric in (TRAFFIC, GROWTH):
                rows.append(Row(f"{size}: {metric}", figures, metric, "", [WITHOUT_PUT]))
    return rows
