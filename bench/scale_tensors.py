"""Measure what very many tensors cost the single processes of a large job, in CPU time.

`scale_checkpoint.py` and `scale_weights.py` each play such a job against the real code of one
process. With `--scale` below 1 the sizes are tiny, and only show that this works.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial

from bench import common, timing
from bench.common import Side
from bench.results import Row


def measure_cpu_s(module: str, *size: int) -> common.Metrics:
    """Run a module in a new process, and return the CPU times that it prints."""
    argv = [sys.executable, "-m", module, *map(str, size)]
    costs = json.loads(subprocess.check_output(argv, env=common.make_environment()))
    return {name: cost["CPU, s"] for name, cost in costs.items()}


def measure_rows(turns: int = 1) -> list[Row]:
    is_tiny = timing.scale_count(100) < 100
    ranks, saved_tensors = (32, 10) if is_tiny else (1024, 1000)
    senders, sent_tensors = (8, 48) if is_tiny else (512, 30_000)

    def repeat(title: str, module: str, *size: int) -> common.Figures:
        side = Side("runtime", partial(measure_cpu_s, module, *size))
        return common.take_turns(title, [side], turns)

    checkpoint = repeat("a checkpoint", "bench.scale_checkpoint", ranks, saved_tensors)
    plan = repeat("a plan", "bench.scale_weights", senders, sent_tensors)

    saved_size = f"{ranks:,} ranks × {saved_tensors:,} tensors"
    sent_size = f"{senders} FSDP2 ranks × {sent_tensors:,} tensors"
    return [
        Row(f"a checkpoint of {saved_size} is committed", checkpoint, "commit", "s"),
        Row("one rank restores it, on 8 ranks fewer", checkpoint, "restore on 8 ranks fewer", "s"),
        Row(f"a receiver plans for the weights of {sent_size}", plan, "FSDP2 to a rank of 8", "s"),
    ]
