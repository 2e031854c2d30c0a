"""Measure what each step of a job's life costs its master, at 1,024 and at 8,192 ranks.

`scale_life.py` plays each job. With `--scale` below 1 the jobs are smaller.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial

from bench import common, timing
from bench.common import Side, format_number
from bench.results import WideRow
from bench.scale_job import RANKS_PER_HOST
from bench.scale_life import STEPS

_HEADINGS = {"cpu_s": "CPU time", "block_s": "longest block", "heartbeat_s": "heartbeat's wait"}


def measure_life(hosts: int) -> common.Metrics:
    """Play a job in a new process, and return its figures under names such as "start cpu_s"."""
    argv = [sys.executable, "-m", "bench.scale_life", str(hosts)]
    output = subprocess.check_output(argv, env=common.make_environment())
    costs = map(json.loads, output.splitlines())
    return {f"{cost['step']} {figure}": cost[figure] for cost in costs for figure in _HEADINGS}


def format_step(step: str, figures: common.Figures, small: str, large: str) -> dict[str, str]:
    """Return the cells of one step, each of which leads from the small job to the large one."""
    cells = {}
    for figure, heading in _HEADINGS.items():
        small_s = figures.median(small, f"{step} {figure}")
        large_s = figures.median(large, f"{step} {figure}")
        if small_s is None or large_s is None:
            return {"result": "failed"}
        cells[heading] = f"{small_s:.2f} → {large_s:.2f} s"
        if figure == "cpu_s":
            cells["growth"] = f"{format_number(round(large_s / small_s, 1))} ×"
    return cells


def measure_rows(turns: int = 1) -> list[WideRow]:
    host_counts = (timing.scale_count(128, least=3), timing.scale_count(1024, least=6))
    small, large = (
        Side(f"{hosts * RANKS_PER_HOST:,} ranks", partial(measure_life, hosts))
        for hosts in host_counts
    )
    figures = common.take_turns("a job's life", [small, large], turns)
    return [
        WideRow(step.title, figures, format_step(name, figures, small.name, large.name))
        for name, step in STEPS.items()
    ]
