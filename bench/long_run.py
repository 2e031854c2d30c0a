"""Follow the trainer's busy share through a thousand steps with failures, in virtual time.

The real window of `rollouts` decides which prompts are called, repeated and put off. The engines
have a tenth more slots than a run without failures needs. Each turn has another seed.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random

from bench import busy_model, common, timing
from bench import busy_work as work
from bench.common import Side
from bench.results import Row
from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.rollouts.retries import PAUSE_S, Prompt
from runtime.datasets.rollouts.window import PromptWindow, WindowLimits

STEPS = 1000
SPARE_SLOTS = 0.1
UNRELIABLE_SHARE = 0.01
"""The prompts that fail by a chance of their own, between never and always."""
CHANCE_OF_FAILURE = 0.01
TOOL_SHARE = 0.3
OUTAGE_S = 600
OUTAGE_AFTER = 0.7
"""The share of the steps after which the tool goes down."""
_MEDIAN_CALL_S = 122
_SIGMA_OF_CALLS = 0.6


class SharedSlots:
    """Engines on which a call holds one slot for a log-normal time, and an update costs nothing."""

    def __init__(self, seed: int) -> None:
        self._chance = Random(f"calls/{seed}")
        mean_call_s = _MEDIAN_CALL_S * math.exp(_SIGMA_OF_CALLS**2 / 2)
        needed = work.BATCH_SIZE * mean_call_s / work.STEP_S
        self._slots = asyncio.Semaphore(round(needed * (1 + SPARE_SLOTS)))

    async def play_group(self, prompt: int, version: int) -> None:
        call_s = self._chance.lognormvariate(math.log(_MEDIAN_CALL_S), _SIGMA_OF_CALLS)
        async with self._slots:
            await asyncio.sleep(call_s)


def make_engines(case: work.Case) -> Sequence[SharedSlots | work.SleepingEngine]:
    if case.workload == "single":
        return [SharedSlots(case.seed)]
    slots = round(work.count_slots(case.workload) * (1 + SPARE_SLOTS))
    return [work.SleepingEngine(case, slots) for _ in range(work.ENGINES)]


class LongRun:
    """A trainer whose calls fail in four ways, all with the same error and after their episodes."""

    def __init__(self, case: work.Case) -> None:
        self._case = case
        self._chance = Random(case.seed)
        self._open_calls = Counter(dict.fromkeys(make_engines(case), 0))
        limits = WindowLimits(10**9, work.BATCH_SIZE, case.max_staleness, case.prefetch)
        self._window = PromptWindow(limits, PromptLedger())
        self._calls: dict[Prompt, asyncio.Task[None]] = {}
        self._answers = asyncio.Queue[tuple[Prompt, bool]]()
        self._version = 0
        self._tool_is_back_at = -math.inf
        self._trained = set[int]()
        self._tries_of_put_off: list[int] = []

    async def train(self) -> common.Metrics:
        clock = asyncio.get_running_loop().time
        step_ends = [clock()]
        for step in range(self._case.steps):
            if step == int(OUTAGE_AFTER * self._case.steps):
                self._tool_is_back_at = clock() + OUTAGE_S
            await self._collect_batch()
            await asyncio.sleep(work.STEP_S)
            self._version += 1
            step_ends.append(clock())

        fifth = self._case.steps // 5
        return {
            "first": 100 * fifth * work.STEP_S / (step_ends[fifth] - step_ends[0]),
            "last": 100 * fifth * work.STEP_S / (step_ends[-1] - step_ends[-1 - fifth]),
            "whole": 100 * self._case.steps * work.STEP_S / (step_ends[-1] - step_ends[0]),
            "tries": sum(self._tries_of_put_off) / max(len(self._tries_of_put_off), 1),
        }

    async def _collect_batch(self) -> None:
        window = self._window
        clock = asyncio.get_running_loop().time
        while True:
            while not self._answers.empty():
                self._settle(*self._answers.get_nowait())
            for prompt in window.take_calls(clock()):
                self._calls[prompt] = asyncio.create_task(self._play(prompt))
            if window.fill_batch():
                break
            with suppress(TimeoutError):
                self._settle(*await asyncio.wait_for(self._answers.get(), PAUSE_S))

        positions = window.take_batch().results
        assert max(window.ages) <= self._case.max_staleness, "a result is too old"
        assert self._trained.isdisjoint(positions), "a prompt was trained twice"
        self._trained.update(positions)

    def _settle(self, prompt: Prompt, has_failed: bool) -> None:
        del self._calls[prompt]
        now = asyncio.get_running_loop().time()
        if not has_failed:
            self._window.record_result(prompt, prompt.position, now)
            return
        self._window.record_failure(prompt, now, error_type="ValueError")
        assert prompt.outcome != "skipped", "a prompt was skipped before the loop's end"
        if prompt.outcome == "put off":
            self._tries_of_put_off.append(prompt.failures)

    async def _play(self, prompt: Prompt) -> None:
        engine = min(self._open_calls, key=self._open_calls.__getitem__)
        self._open_calls[engine] += 1
        await engine.play_group(prompt.position, self._version)
        self._open_calls[engine] -= 1
        self._answers.put_nowait((prompt, self._draw_failure(prompt.position)))

    def _draw_failure(self, position: int) -> bool:
        is_tool_down = asyncio.get_running_loop().time() < self._tool_is_back_at
        if is_tool_down and Random(f"tool/{self._case.seed}/{position}").random() < TOOL_SHARE:
            return True
        has_own_failure = self._chance.random() < self._get_own_chance(position)
        return has_own_failure or self._chance.random() < CHANCE_OF_FAILURE

    def _get_own_chance(self, position: int) -> float:
        """Return how likely a call is to fail through its prompt's fault."""
        fate = Random(f"fate/{self._case.seed}/{position}")
        kind = fate.random()
        if kind < work.BAD_SHARE:
            return 1
        return fate.random() if kind < work.BAD_SHARE + UNRELIABLE_SHARE else 0


def measure_run(workload: str, steps: int, seed: int) -> common.Metrics:
    case = work.Case(workload, steps=steps, seed=seed)
    return busy_model.run_in_virtual_time(LongRun(case).train())


def _measure_next_seed(workload: str, seeds: Iterator[int]) -> common.Metrics:
    return measure_run(workload, timing.scale_count(STEPS, least=5), next(seeds))


def measure_rows(turns: int = 5) -> list[Row]:
    workloads = {"single episodes": "single", "groups of LLM agents": "agent"}
    sides = [
        Side(name, partial(_measure_next_seed, workload, count()))
        for name, workload in workloads.items()
    ]
    figures = common.take_turns("long-run", sides, turns)
    rows = []
    for name in workloads:
        rows += [
            Row(f"{name}, the first fifth of the steps", figures, "first", "% busy", ours=name),
            Row("the last fifth", figures, "last", "% busy", ours=name),
            Row("all steps, with the outage", figures, "whole", "% busy", ours=name),
            Row("mean tries of a prompt that is put off", figures, "tries", "", ours=name),
        ]
    return rows
