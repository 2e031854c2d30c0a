"""Measure a wide RL job on test hosts: the cost of a steady step, and the engines' pause."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from bench import common, timing, width_changes, width_fetch, width_loop
from bench.common import Figures, Side
from bench.results import Row
from bench.width_loop import Loop
from tests.support.hosts import Hosts, make_testbed

_LINK_MBIT_S = 100
_UNIT_BY_LOOP_ROW = {
    width_loop.FIRST_GROUPS: "",
    width_loop.GROUPS: "",
    width_loop.CONNECTIONS: "",
    width_loop.TRAINER_REQUESTS: "",
    width_loop.ENGINE_REQUESTS: "",
    width_loop.ENGINE_CALLS: "",
    width_loop.ENGINE_HOST_MODELS: "models",
    width_loop.TRAINER_HOST_BYTES: "MB",
    width_loop.TRAINER_CPU: "ms",
    width_loop.ENGINE_CPU: "ms",
    width_loop.AGENTS_CPU: "% of a core",
}
_BASELINES = {
    'runtime, with `fetch = "each"`': width_fetch.PER_ENGINE,
    "`dist.broadcast` to all ranks": width_fetch.TO_ALL_RANKS,
    "`dist.broadcast` through one rank": width_fetch.THROUGH_ONE_RANK,
}
_BASELINES_OF_CHANGES = {
    "runtime, by default": width_fetch.PER_HOST,
    "`dist.broadcast` through one rank": width_fetch.THROUGH_ONE_RANK,
}
_TRAINED_LAYER_SHAPE = (512, 1024)


def limit_rate(hosts: Hosts, host: str) -> None:
    """Limit what a test host sends to `_LINK_MBIT_S`, until the host is removed."""
    token_bucket = ["tbf", "rate", f"{_LINK_MBIT_S}mbit", "burst", "256kb", "latency", "50ms"]
    hosts.exec(host, "tc", "qdisc", "add", "dev", "eth0", "root", *token_bucket)


def compare_ways(
    title: str, measure: Callable[[str], dict[str, float]], ways: Mapping[str, str], turns: int
) -> Figures:
    sides = [Side(name, partial(measure, way)) for name, way in ways.items()]
    return common.take_turns(title, sides, turns)


def measure_cost_rows(trained_versions: Path, turns: int) -> list[Row]:
    side = Side("runtime", partial(width_changes.measure_costs, trained_versions))
    costs = common.take_turns("the CPU time of changes", [side], turns)
    return [
        Row("weights that an optimizer step changes", costs, width_changes.CHANGED, "%"),
        Row("CPU time to encode those changes", costs, width_changes.ENCODING, "copies"),
        Row("CPU time to apply and verify them", costs, width_changes.APPLYING, "copies"),
        Row("speedup of encoding on two threads", costs, width_changes.ENCODING_SPEEDUP, ""),
        Row("speedup of applying on two threads", costs, width_changes.APPLYING_SPEEDUP, ""),
    ]


def measure_rows(turns: int = 3) -> list[Row]:
    table_loop = Loop()
    loop = Loop(
        trainers_per_host=timing.scale_count(table_loop.trainers_per_host),
        engines_per_host=timing.scale_count(table_loop.engines_per_host),
        steady_steps=timing.scale_count(table_loop.steady_steps),
    )
    ways = {"runtime": width_fetch.PER_HOST} | _BASELINES
    ways_of_changes = {"runtime": width_fetch.CHANGES} | _BASELINES_OF_CHANGES
    with common.make_workdir() as folder, make_testbed(folder, 2 * loop.hosts_per_role) as hosts:
        loop_side = Side("runtime", partial(width_loop.measure_loop, hosts, folder, loop))
        steps = common.take_turns("a steady step", [loop_side], turns)

        trained = folder / "versions.pt"
        model_shape = (width_fetch.count_layers(), *_TRAINED_LAYER_SHAPE)
        width_changes.train_versions(trained, model_shape, width_fetch.count_versions())
        cost_rows = measure_cost_rows(trained, turns)

        measure_fetch = partial(width_fetch.measure_fetch, hosts, folder)
        measure_changes = partial(measure_fetch, trained_versions=trained)
        fast = compare_ways("changes on a fast link", measure_changes, ways_of_changes, turns)
        # The trainers of these jobs are on the first host.
        limit_rate(hosts, "host1")
        fetches = compare_ways("a slow link", measure_fetch, ways, turns)
        slow = compare_ways("changes on a slow link", measure_changes, ways_of_changes, turns)

    rows = [Row(name, steps, name, unit) for name, unit in _UNIT_BY_LOOP_ROW.items()]
    baselines = list(_BASELINES)
    pause = "the mean pause of 8 engines on a slow link"
    received = "bytes that their host receives for a version"
    rows.append(Row(pause, fetches, width_fetch.PAUSE, "s", baselines))
    rows.append(Row(received, fetches, width_fetch.MODELS, "models", baselines))

    baselines = list(_BASELINES_OF_CHANGES)
    pause = 'their mean pause after an optimizer step, with `fetch = "changes"`'
    rows.append(Row(pause, slow, width_fetch.PAUSE, "s", baselines))
    rows.append(Row("the same on an unlimited link", fast, width_fetch.PAUSE, "s", baselines))
    received = "bytes that their host receives for such a version"
    rows.append(Row(received, slow, width_fetch.MODELS, "models", baselines))
    return rows + cost_rows
