"""Measure the loop of asynchronous RL with a null model beside Ray, and the cost of an affinity.

`rollouts_work.py` defines the work. The other files `rollouts_*.py` are the programs of the sides.
"""

from __future__ import annotations

from functools import partial

from bench import common, peers
from bench import rollouts_work as work
from bench.common import Side
from bench.results import Row

_ENGINES = common.format_role("engine", "bench.rollouts_ours:Engine", total=work.ENGINES)
_TURN_LIMIT_S = 600


def measure_loop(in_flight: int, overtakes: bool = False) -> common.Metrics:
    config = f"[config]\nin_flight = {in_flight}\novertakes = {str(overtakes).lower()}\n"
    trainer = common.format_role("trainer", "bench.rollouts_ours:train", driver=True)
    agents = common.format_role("agent", "bench.rollouts_ours:Agent", total=work.AGENTS)
    return common.run_job(config + trainer + agents + _ENGINES, limit_s=_TURN_LIMIT_S)


def measure_ray(python: str) -> common.Metrics:
    return peers.run_offline(python, "bench.rollouts_ray", limit_s=_TURN_LIMIT_S)


def measure_affinity(keys: int) -> common.Metrics:
    caller = common.format_role("caller", "bench.rollouts_ours:compare_affinity", driver=True)
    return common.run_job(f"[config]\nkeys = {keys}\n{caller}{_ENGINES}", limit_s=_TURN_LIMIT_S)


def measure_rows(turns: int = 3) -> list[Row]:
    ray_python = peers.prepare_python("ray")
    counts = (256, work.IN_FLIGHT, 16_384)
    in_order = {f"{count:,} in flight": partial(measure_loop, count) for count in counts}
    overtaking = {f"{count:,} out of order": partial(measure_loop, count, True) for count in counts}
    affinities = {f"{keys:,} keys": partial(measure_affinity, keys) for keys in (100, 300_000)}
    ray = {peers.RAY: partial(measure_ray, ray_python)}
    sides = [Side(name, run) for name, run in (in_order | ray | overtaking | affinities).items()]
    figures = common.take_turns("rollouts", sides, turns)

    ours = f"{work.IN_FLIGHT:,} in flight"
    rows = [Row(f"turns with {ours}", figures, work.TURNS, "turns/s", [peers.RAY], ours)]
    for *fewer, most in (in_order, overtaking):
        beside_itself = partial(Row, peers=fewer, ours=most, label="runtime, {}")
        rows.append(beside_itself(f"turns with {most}", figures, work.TURNS, "turns/s"))
        what = "the trainer's CPU time for one of these episodes"
        rows.append(beside_itself(what, figures, work.TRAINER_CPU, "µs"))
    for name in affinities:
        what = f"speed of `call_any` with an affinity and {name}, relative to none"
        rows.append(Row(what, figures, work.AFFINITY_SPEED, "", ours=name))
    return rows
