"""Define the assumed workloads of `bench.busy`, and an inference engine that only sleeps.

All durations are those of the job that is imitated. The real job divides them by its speedup.
"""

from __future__ import annotations

import asyncio
import statistics
from functools import cache
from random import Random
from typing import NamedTuple

BATCH_SIZE = 32
GROUP_SIZE = 8
ENGINES = 4
STEP_S = 120
UPDATE_S = 3
TIMEOUT_S = 1800
BAD_SHARE = 0.01


class Case(NamedTuple):
    """One job. `workload` is "reasoning" or "agent", and `trouble` is "", "raise" or "hang"."""

    workload: str
    trouble: str = ""
    max_staleness: int = 16
    prefetch: int = 4
    pause_mode: str = "keep"
    steps: int = 70
    seed: int = 0

    def is_bad(self, prompt: int) -> bool:
        return bool(self.trouble) and Random(f"fate/{self.seed}/{prompt}").random() < BAD_SHARE


class Turn(NamedTuple):
    generation_s: float
    tool_s: float = 0


def draw_group(workload: str, seed: int, prompt: int) -> list[list[Turn]]:
    """Return the episodes of a prompt. A difficult prompt makes all of them long."""
    chance = Random(f"{seed}/{prompt}")
    difficulty = chance.lognormvariate(0, 0.6)

    def draw(median: float, sigma: float, most: float) -> float:
        return min(most, median * chance.lognormvariate(0, sigma))

    def draw_turn() -> Turn:
        return Turn(generation_s=draw(12, 0.8, most=120), tool_s=draw(4, 1.2, most=180))

    if workload == "reasoning":
        return [[Turn(draw(60 * difficulty, 0.5, most=600))] for _ in range(GROUP_SIZE)]
    lengths = [round(draw(5 * difficulty, 0.4, most=40)) for _ in range(GROUP_SIZE)]
    return [[draw_turn() for _ in range(max(1, length))] for length in lengths]


@cache
def count_slots(workload: str) -> int:
    """Return how many requests an engine runs at once, so that all just make a batch in a step."""
    groups = (draw_group(workload, 0, prompt) for prompt in range(2000))
    group_s = statistics.mean(
        sum(turn.generation_s for episode in group for turn in episode) for group in groups
    )
    return round(BATCH_SIZE * group_s / STEP_S / ENGINES)


def compute_busy_share(step_ends: list[float]) -> float:
    """Return the percentage of the time spent in steps. The first seventh of them only warm up."""
    measured = step_ends[max(0, len(step_ends) // 7 - 1) :]
    return 100 * (len(measured) - 1) * STEP_S / (measured[-1] - measured[0])


class SleepingEngine:
    """An engine with a fixed number of slots. A request takes as long however many are in use."""

    def __init__(self, case: Case, slots: int, speedup: float = 1) -> None:
        self._case = case
        self._slots = asyncio.Semaphore(slots)
        self._speedup = speedup
        self._version = 0
        self._updates = 0

    async def play_group(self, prompt: int, version: int) -> None:
        """Play a prompt's episodes. A bad prompt fails only after them, so it wastes their work."""
        if version > self._version:
            self._version = version
            self._updates += 1
        group = draw_group(self._case.workload, self._case.seed, prompt)
        await asyncio.gather(*map(self._play, group))
        if self._case.is_bad(prompt):
            if self._case.trouble == "hang":
                await self._sleep(2 * TIMEOUT_S)
            raise ValueError("this prompt always fails")

    async def _play(self, episode: list[Turn]) -> None:
        for turn in episode:
            async with self._slots:
                updates_before = self._updates
                await self._sleep(turn.generation_s)
                # Each update in the meantime has stopped the engine.
                await self._sleep((self._updates - updates_before) * UPDATE_S)
            await self._sleep(turn.tool_s)

    async def _sleep(self, seconds: float) -> None:
        if seconds:
            await asyncio.sleep(seconds / self._speedup)
