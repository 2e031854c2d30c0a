"""Measure a wide RL job on test hosts: the cost of a steady step, and the engines' pause."""

from __future__ import annotations

from functools import partial

from bench import common, timing, width_fetch, width_loop
from bench.common import Side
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
    "runtime, by default": width_fetch.PER_ENGINE,
    "`dist.broadcast` to all ranks": width_fetch.TO_ALL_RANKS,
    "`dist.broadcast` through one rank": width_fetch.THROUGH_ONE_RANK,
}


def limit_rate(hosts: Hosts, host: str) -> None:
    """Limit what a test host sends to `_LINK_MBIT_S`, until the host is removed."""
    token_bucket = ["tbf", "rate", f"{_LINK_MBIT_S}mbit", "burst", "256kb", "latency", "50ms"]
    hosts.exec(host, "tc", "qdisc", "add", "dev", "eth0", "root", *token_bucket)


def measure_rows(turns: int = 2) -> list[Row]:
    table_loop = Loop()
    loop = Loop(
        trainers_per_host=timing.scale_count(table_loop.trainers_per_host),
        engines_per_host=timing.scale_count(table_loop.engines_per_host),
        steady_steps=timing.scale_count(table_loop.steady_steps),
    )
    ways = {"runtime": width_fetch.PER_HOST} | _BASELINES
    with common.make_workdir() as folder, make_testbed(folder, 2 * loop.hosts_per_role) as hosts:
        loop_side = Side("runtime", partial(width_loop.measure_loop, hosts, folder, loop))
        steps = common.take_turns("a steady step", [loop_side], turns)

        # The trainers of the remaining jobs are on the first host.
        limit_rate(hosts, "host1")
        measure_fetch = partial(width_fetch.measure_fetch, hosts, folder)
        sides = [Side(name, partial(measure_fetch, way)) for name, way in ways.items()]
        fetches = common.take_turns("a slow link", sides, turns)

    rows = [Row(name, steps, name, unit) for name, unit in _UNIT_BY_LOOP_ROW.items()]
    baselines = list(_BASELINES)
    pause = 'the mean pause of 8 engines on a slow link, with `fetch = "host"`'
    received = "bytes that their host receives for a version"
    rows.append(Row(pause, fetches, width_fetch.PAUSE, "s", baselines))
    rows.append(Row(received, fetches, width_fetch.MODELS, "models", baselines))
    return rows
