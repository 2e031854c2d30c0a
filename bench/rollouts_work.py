"""Define the work that both sides of `bench.rollouts` do."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from bench import timing

TURNS = "turns/s"
TRAINER_CPU = "the trainer's CPU time for an episode, µs"
AFFINITY_SPEED = "speed with an affinity, as a share of that without"

AGENTS = 2
ENGINES = 2
BATCH_SIZE = 32
IN_FLIGHT = 4096
"""So many episodes are in flight in the comparison with Ray."""

Prompt = tuple[int, int]
"""The number of an episode, and how many turns it has."""


class Episode(NamedTuple):
    number: int
    tokens: list[int]


def generate(tokens: list[int]) -> int:
    """Return the next token of the null model."""
    return len(tokens)


def measure_loop(
    loop: Callable[[list[Prompt]], Iterable[list[Episode]]], in_flight: int, is_uneven: bool = False
) -> dict[str, float]:
    """Time a loop over batches of episodes, which have four turns each or else on average."""
    count = timing.scale_count(max(16_384, 2 * in_flight), least=BATCH_SIZE)
    prompts = [(number, 1 + number % 7 if is_uneven else 4) for number in range(count)]
    list(loop(prompts[: 8 * BATCH_SIZE]))  # This waits for all workers, and connects them.

    began = time.perf_counter()
    cpu_at_start = time.process_time()
    episodes = [episode for batch in loop(prompts) for episode in batch]
    cpu_seconds = time.process_time() - cpu_at_start
    seconds = time.perf_counter() - began

    assert sorted(episodes) == [(number, list(range(turns))) for number, turns in prompts]
    all_turns = sum(turns for _, turns in prompts)
    return {TURNS: all_turns / seconds, TRAINER_CPU: 1e6 * cpu_seconds / count}
