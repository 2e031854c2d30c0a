"""Run Ray's side of `bench.rollouts`, with async actors."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import cycle, islice
from typing import Any

from bench import offline, timing
from bench import rollouts_work as work


class RayEngine:
    async def generate(self, tokens: list[int]) -> int:
        return work.generate(tokens)


class RayAgent:
    def __init__(self, engines: list[Any]) -> None:
        self._engines = cycle(engines)

    async def play(self, prompt: work.Prompt) -> work.Episode:
        number, turns = prompt
        engine = next(self._engines)
        tokens: list[int] = []
        for _ in range(turns):
            tokens.append(await engine.generate.remote(tokens))
        return work.Episode(number, tokens)


def measure() -> dict[str, float]:
    import ray

    actor_count = work.AGENTS + work.ENGINES
    ray.init(num_cpus=actor_count, include_dashboard=False, _node_ip_address="127.0.0.1")
    # By default, an async actor runs only 1,000 calls at once.
    make_actor_class = ray.remote(max_concurrency=work.IN_FLIGHT)
    engines = [make_actor_class(RayEngine).remote() for _ in range(work.ENGINES)]
    agents = cycle([make_actor_class(RayAgent).remote(engines) for _ in range(work.AGENTS)])

    def loop(prompts: list[work.Prompt]) -> Iterator[list[work.Episode]]:
        calls = (next(agents).play.remote(prompt) for prompt in prompts)
        in_flight = deque(islice(calls, work.IN_FLIGHT))
        while in_flight:
            size = min(work.BATCH_SIZE, len(in_flight))
            yield ray.get([in_flight.popleft() for _ in range(size)])
            in_flight.extend(islice(calls, size))

    figures = work.measure_loop(loop, work.IN_FLIGHT)
    ray.shutdown()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
