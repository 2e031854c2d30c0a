"""Model the rules by which other systems form their batches, on the engines of `bench.busy`.

None of their code runs. The time is virtual, so calls and transfers cost nothing. Both rules update
the weights in flight, begin `prefetch` batches ahead, train on the groups that end first, and drop
a group that fails. AReaL's rule does no more. prime-rl's also drops the groups that get too old.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine
from itertools import count
from selectors import SelectSelector
from typing import Any

from bench import busy_work as work


class ModelledLoop:
    """A trainer that drops the groups which are over `max_age` steps old."""

    def __init__(self, case: work.Case, max_age: float) -> None:
        self._case = case
        self._max_age = max_age
        slots = work.count_slots(case.workload)
        engines = [work.SleepingEngine(case, slots) for _ in range(work.ENGINES)]
        self._open_calls = Counter(dict.fromkeys(engines, 0))
        self._prompts = count()
        self._version = 0
        self._untrained: dict[int, tuple[int, asyncio.Task[None]]] = {}
        """The version and the task of each prompt that is begun, and not trained or dropped."""
        self._finished = asyncio.Queue[int]()

    async def train(self) -> float:
        """Return the trainer's busy share."""
        step_ends = []
        for _ in range(self._case.steps):
            self._drop_old_groups()
            self._begin_groups()
            batch = await self._wait_for_batch()
            await asyncio.sleep(work.STEP_S)
            for prompt in batch:
                del self._untrained[prompt]
            self._version += 1
            step_ends.append(asyncio.get_running_loop().time())
        return work.compute_busy_share(step_ends)

    def _drop_old_groups(self) -> None:
        for prompt, (version, task) in list(self._untrained.items()):
            if self._version - version > self._max_age:
                task.cancel()
                del self._untrained[prompt]

    def _begin_groups(self) -> None:
        while len(self._untrained) < (self._case.prefetch + 1) * work.BATCH_SIZE:
            prompt = next(self._prompts)
            self._untrained[prompt] = (self._version, asyncio.create_task(self._play(prompt)))

    async def _wait_for_batch(self) -> list[int]:
        batch: list[int] = []
        while len(batch) < work.BATCH_SIZE:
            prompt = await self._finished.get()
            if prompt in self._untrained:
                batch.append(prompt)
        return batch

    async def _play(self, prompt: int) -> None:
        engine = min(self._open_calls, key=self._open_calls.__getitem__)
        self._open_calls[engine] += 1
        try:
            async with asyncio.timeout(work.TIMEOUT_S):
                await engine.play_group(prompt, self._version)
            self._finished.put_nowait(prompt)
        except (ValueError, TimeoutError):
            del self._untrained[prompt]
            self._begin_groups()
        finally:
            self._open_calls[engine] -= 1


class _JumpingSelector(SelectSelector):
    """Advances its clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "the model stands still"
        self.now += timeout
        return []


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop without I/O. looptime's also watches sockets, which is too slow here."""

    def __init__(self) -> None:
        self._clock = _JumpingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def run_in_virtual_time[T](coroutine: Coroutine[Any, Any, T]) -> T:
    with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        return runner.run(coroutine)


def model_busy_share(case: work.Case, max_age: float) -> float:
    return run_in_virtual_time(ModelledLoop(case, max_age).train())
