"""Define the roles of our side of `bench.rollouts`."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable
from itertools import cycle
from typing import Any

import runtime
from bench import rollouts_work as work
from bench import timing

BURST = 1000
BURSTS = 40


class Engine:
    @runtime.rpc
    async def generate(self, tokens: list[int]) -> int:
        return work.generate(tokens)


class Agent:
    def __init__(self) -> None:
        self._engines = runtime.RoleGroup("engine")
        self._engines.wait_ready(60)

    @runtime.rpc
    async def play(self, prompt: work.Prompt) -> work.Episode:
        number, turns = prompt
        engine = self._engines.options(affinity=number)
        tokens: list[int] = []
        for _ in range(turns):
            tokens.append(await engine.call_any("generate", tokens))
        return work.Episode(number, tokens)


def train(config: dict[str, Any]) -> None:
    agents = runtime.RoleGroup("agent")
    agents.wait_ready(60)
    prefetch = config["in_flight"] // work.BATCH_SIZE - 1

    def loop(prompts: list[work.Prompt]) -> Iterable[list[work.Episode]]:
        return runtime.data.rollouts(
            prompts,
            agents,
            "play",
            global_batch_size=work.BATCH_SIZE,
            prefetch=prefetch,
            max_staleness=4 * prefetch if config["overtakes"] else prefetch,
        )

    timing.write_figures(work.measure_loop(loop, config["in_flight"], config["overtakes"]))


def compare_affinity(config: dict[str, Any]) -> None:
    """Time bursts of `call_any` with and without an affinity, alternately."""
    engines = runtime.RoleGroup("engine")
    engines.wait_ready(60)
    all_keys = range(timing.scale_count(config["keys"]))
    for key in all_keys:
        engines.options(affinity=key)  # This fills the table of keys.
    keys = cycle(all_keys)

    def time_burst(call: Callable[[], runtime.Future[int]]) -> float:
        began = time.perf_counter()
        for future in [call() for _ in range(BURST)]:
            assert future.result() == 0
        return time.perf_counter() - began

    speeds = []
    for _ in range(timing.scale_count(BURSTS)):
        without = time_burst(lambda: engines.call_any("generate", []))
        with_key = time_burst(lambda: engines.options(affinity=next(keys)).call_any("generate", []))
        speeds.append(without / with_key)
    timing.write_figures({work.AFFINITY_SPEED: statistics.median(speeds)})
