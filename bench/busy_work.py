"""Define the assumed workloads of `bench.busy`, and an inference engine that only sleeps.

All durations are those of the job that is imitated. The real job divides them by its speedup.
"""

from __future__ import annotations

import asyncio
import heapq
import statistics
from collections.abc import Iterator
from functools import cache
from itertools import count
from random import Random
from typing import NamedTuple

BATCH_SIZE = 32
GROUP_SIZE = 8
ENGINES = 4
STEP_S = 120
UPDATE_S = 3
TIMEOUT_S = 1800
BAD_SHARE = 0.01
HELD_OUT_PROMPTS = 64
STEPS_PER_EVALUATION = 20
_TICK_S = 2


class Case(NamedTuple):
    """One job. `workload` is "reasoning" or "agent", and `trouble` is "", "raise" or "hang"."""

    workload: str
    trouble: str = ""
    max_staleness: int = 16
    prefetch: int = 4
    pause_mode: str = "keep"
    steps: int = 70
    seed: int = 0
    evaluation: str = ""
    """Empty, or "inside" the loop, "beside" it on the same engines, or "apart" on another."""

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


class _Episode(NamedTuple):
    next_turn_at: float
    number: int
    turns: Iterator[Turn]
    ended: asyncio.Future[None]


class SleepingEngine:
    """An engine with a fixed number of slots. A request takes as long however many are in use.

    A sleep for each turn would keep a core busy. So the engine wakes in ticks, and computes when
    the turns since the last tick have begun and will end.
    """

    def __init__(self, case: Case, slots: int, speedup: float = 1) -> None:
        self._case = case
        self._speedup = speedup
        self._version = 0
        self._paused_s = 0.0
        self._clock = 0.0
        self._numbers = count()
        self._ticker: asyncio.Task[None] | None = None
        # Both lists are heaps.
        self._slots_free_at = [0.0] * slots
        self._episodes: list[_Episode] = []

    async def play_group(self, prompt: int, version: int) -> None:
        """Play a prompt's episodes. A bad prompt fails only after them, so it wastes their work."""
        self._ticker = self._ticker or asyncio.create_task(self._tick())
        self._advance()
        if version > self._version:
            self._version = version
            self._paused_s += UPDATE_S
        group = draw_group(self._case.workload, self._case.seed, prompt)
        await asyncio.gather(*map(self._begin_episode, group))
        if self._case.is_bad(prompt):
            if self._case.trouble == "hang":
                await asyncio.sleep(2 * TIMEOUT_S / self._speedup)
            raise ValueError("this prompt always fails")

    def _begin_episode(self, turns: list[Turn]) -> asyncio.Future[None]:
        episode = _Episode(self._clock, next(self._numbers), iter(turns), asyncio.Future())
        heapq.heappush(self._episodes, episode)
        return episode.ended

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(_TICK_S / self._speedup)
            self._advance()

    def _advance(self) -> None:
        """Set the clock, which stands still during an update, and play the turns that are due."""
        now = asyncio.get_running_loop().time() * self._speedup
        self._clock = max(self._clock, now - self._paused_s)
        while self._episodes and self._episodes[0].next_turn_at <= self._clock:
            episode = heapq.heappop(self._episodes)
            if not episode.ended.cancelled():
                self._play_turn(episode)

    def _play_turn(self, episode: _Episode) -> None:
        turn = next(episode.turns, None)
        if turn is None:
            episode.ended.set_result(None)
            return
        begins_at = max(episode.next_turn_at, self._slots_free_at[0])
        ends_at = begins_at + turn.generation_s
        heapq.heapreplace(self._slots_free_at, ends_at)
        heapq.heappush(self._episodes, episode._replace(next_turn_at=ends_at + turn.tool_s))
