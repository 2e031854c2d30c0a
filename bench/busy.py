"""Measure how much of the time the trainer of an asynchronous RL job works, with long episodes.

`busy_work.py` defines the workloads, `busy_job.py` is our real job, and `busy_model.py` models the
rules of other systems. Each turn has another seed.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count

from bench import busy_model, common, timing
from bench import busy_work as work
from bench.busy_work import Case
from bench.common import Side
from bench.results import Row

SPEEDUP = 40
"""The sleeps are so many times shorter. The runtime's own delays weigh as many times more."""

CASES = {
    "agents": Case("agent"),
    "agents, 1 % of the prompts always raise": Case("agent", "raise"),
    "agents, 1 % hang until their timeout": Case("agent", "hang"),
    "reasoning": Case("reasoning"),
    "reasoning, 1 % always raise": Case("reasoning", "raise"),
    "reasoning, 1 % hang": Case("reasoning", "hang"),
}
_UNTUNED_CASES = {
    "agents, with `max_staleness=1` and no in-flight updates": Case(
        "agent", max_staleness=1, prefetch=1, pause_mode="wait", steps=14
    ),
}
_MAX_AGE_BY_RULE = {"our model of AReaL's rule": math.inf, "our model of prime-rl's rule": 8}


def measure_job(case: Case, speedup: float = SPEEDUP) -> float:
    """Return the trainer's busy share in a real job."""
    slots = work.count_slots(case.workload)
    config = f"[config]\ncase = {json.dumps(case)}\nslots = {slots}\nspeedup = {speedup}\n"
    trainer = common.format_role("trainer", "bench.busy_job:train", driver=True)
    engines = common.format_role("engine", "bench.busy_job:Engine", total=work.ENGINES)
    limit_s = 300 + 10 * case.steps * work.STEP_S / speedup
    return float(common.run_job(config + trainer + engines, limit_s=limit_s)["busy"])


def _prepare_turn(cases: dict[str, Case], seed: int) -> dict[str, Case]:
    return {
        name: case._replace(seed=seed, steps=timing.scale_count(case.steps, least=2))
        for name, case in cases.items()
    }


def _measure_jobs(seeds: Iterator[int]) -> common.Metrics:
    """Run the jobs of one seed. They mostly sleep, so they run together."""
    cases = _prepare_turn(CASES | _UNTUNED_CASES, next(seeds))
    with ThreadPoolExecutor(len(cases)) as threads:
        return dict(zip(cases, threads.map(measure_job, cases.values()), strict=True))


def _model_rule(seeds: Iterator[int], max_age: float) -> common.Metrics:
    cases = _prepare_turn(CASES, next(seeds))
    return {name: busy_model.model_busy_share(case, max_age) for name, case in cases.items()}


def measure_rows(turns: int = 3) -> list[Row]:
    sides = [Side("runtime", partial(_measure_jobs, count()))]
    for rule, max_age in _MAX_AGE_BY_RULE.items():
        sides.append(Side(rule, partial(_model_rule, count(), max_age)))
    figures = common.take_turns("busy", sides, turns)

    rows = [Row(name, figures, name, "% busy", list(_MAX_AGE_BY_RULE)) for name in CASES]
    return rows + [Row(name, figures, name, "% busy") for name in _UNTUNED_CASES]
