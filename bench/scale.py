"""Measure what a job of a thousand hosts costs its single processes, in CPU time.

Each `scale_*.py` plays such a job against the real code of one process. Run alone, it prints all of
its figures as JSON. With `--scale` below 1 the sizes are tiny, and only show that this works.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from bench import common, timing
from bench.common import Side
from bench.results import Row


def play(module: str, *size: int) -> Any:
    """Run a module in a new process, and return the JSON that it prints."""
    argv = [sys.executable, "-m", module, *map(str, size)]
    return json.loads(subprocess.check_output(argv, env=common.make_environment()))


def measure_master(hosts: int) -> common.Metrics:
    phases = play("bench.scale_master", hosts)
    return {name: cost["cpu_s"] for name, cost in phases.items()}


def measure_cpu_s(module: str, *size: int) -> common.Metrics:
    return {name: cost["CPU, s"] for name, cost in play(module, *size).items()}


def measure_rows(turns: int = 1) -> list[Row]:
    is_tiny = timing.scale_count(100) < 100
    hosts = 6 if is_tiny else 1000
    ranks, saved_tensors = (32, 10) if is_tiny else (1024, 1000)
    senders, sent_tensors = (8, 48) if is_tiny else (512, 30_000)

    def repeat(title: str, measure: Any) -> common.Figures:
        return common.take_turns(title, [Side("runtime", measure)], turns)

    master = repeat("the master", lambda: measure_master(hosts))
    checkpoint = repeat(
        "a checkpoint", lambda: measure_cpu_s("bench.scale_checkpoint", ranks, saved_tensors)
    )
    plan = repeat("a plan", lambda: measure_cpu_s("bench.scale_weights", senders, sent_tensors))

    job_size = f"{hosts:,} hosts × 8 ranks"
    saved_size = f"{ranks:,} ranks × {saved_tensors:,} tensors"
    sent_size = f"{senders} FSDP2 ranks × {sent_tensors:,} tensors"
    return [
        Row(f"the master starts {job_size}", master, "start", "s"),
        Row("the master restarts them", master, "a restart of the gang", "s"),
        Row(f"a checkpoint of {saved_size} is committed", checkpoint, "commit", "s"),
        Row("one rank restores it, on 8 ranks fewer", checkpoint, "restore on 8 ranks fewer", "s"),
        Row(f"a receiver plans for the weights of {sent_size}", plan, "FSDP2 to a rank of 8", "s"),
    ]
