"""Measure how much of the time the trainer of an asynchronous RL job works, with long episodes.

`busy_work.py` defines the workloads, `busy_job.py` is our real job, and `busy_model.py` models the
rules of other systems. Each turn has another seed.

`python -m bench.busy [SEED]` runs only the jobs with evaluations, once.
"""

from __future__ import annotations

import json
import math
import sys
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
    "LLM agents": Case("agent"),
    "LLM agents, 1 % of the prompts always raise": Case("agent", "raise"),
    "LLM agents, 1 % hang until their timeout": Case("agent", "hang"),
    "reasoning": Case("reasoning"),
    "reasoning, 1 % always raise": Case("reasoning", "raise"),
    "reasoning, 1 % hang": Case("reasoning", "hang"),
}
_UNTUNED_CASES = {
    "LLM agents, with `max_staleness=1` and no in-flight updates": Case(
        "agent", max_staleness=1, prefetch=1, pause_mode="wait", steps=14
    ),
}
_EVALUATION_CASES = {
    "LLM agents, with evaluations in the loop": Case("agent", evaluation="inside"),
    "LLM agents, with an evaluator on the same engines": Case("agent", evaluation="beside"),
    "LLM agents, with an evaluator and its own engine": Case("agent", evaluation="apart"),
}
_MAX_AGE_BY_RULE = {"our model of AReaL's rule": math.inf, "our model of prime-rl's rule": 8}


def measure_job(case: Case, speedup: float = SPEEDUP) -> float:
    """Return the trainer's busy share in a real job."""
    slots = work.count_slots(case.workload)
    config = f"[config]\ncase = {json.dumps(case)}\nslots = {slots}\nspeedup = {speedup}\n"
    trainer = common.format_role("trainer", "bench.busy_job:train", driver=True)
    engines = common.format_role("engine", "bench.busy_job:Engine", total=work.ENGINES)
    roles = trainer + engines
    if case.evaluation in ("beside", "apart"):
        roles += common.format_role("evaluator", "bench.busy_job:Evaluator")
    if case.evaluation == "apart":
        roles += common.format_role("evaluation_engine", "bench.busy_job:EvaluationEngine")
    limit_s = 300 + 10 * case.steps * work.STEP_S / speedup
    return float(common.run_job(config + roles, limit_s=limit_s)["busy"])


def _prepare_turn(cases: dict[str, Case], seed: int) -> dict[str, Case]:
    return {
        name: case._replace(seed=seed, steps=timing.scale_count(case.steps, least=2))
        for name, case in cases.items()
    }


def _measure_jobs(seeds: Iterator[int]) -> common.Metrics:
    """Run the jobs of one seed, in two groups so that two cores are enough."""
    seed = next(seeds)
    return _run_together(CASES | _UNTUNED_CASES, seed) | _run_together(_EVALUATION_CASES, seed)


def _run_together(cases: dict[str, Case], seed: int) -> common.Metrics:
    """Run jobs at the same time, since they mostly sleep."""
    cases = _prepare_turn(cases, seed)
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
    cases_without_baseline = _UNTUNED_CASES | _EVALUATION_CASES
    return rows + [Row(name, figures, name, "% busy") for name in cases_without_baseline]


if __name__ == "__main__":
    common.exit_on_sigterm()
    chosen_seed = int(sys.argv[1]) if sys.argv[1:] else 0
    for case_name, share in _run_together(_EVALUATION_CASES, chosen_seed).items():
        print(f"{case_name}: {share:.1f} % busy")
