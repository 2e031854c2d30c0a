"""The program of `test_handover.py`: `near` and `far` give each other arrays in every way there is,
and change them as soon as they have handed them over. Each array holds one number throughout, so
that anything else is a wrong or half-old value.

RUNTIME_TEST_HANDOVERS: so many random programs, other ones each time; without it a few, the same
each time.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from runtime import DataQueue, RoleGroup, rpc

MIB = 1 << 20
SIZES = [0, 1, 1000, 65_535, 65_536, 300_000, MIB, 8 * MIB]
ITEMS = 3
LIMIT_S = 60.0


class Seen(NamedTuple):
    """An array as it arrived."""

    size: int
    least: int
    most: int


def look(array: np.ndarray[Any, Any]) -> Seen:
    """What is in it; then write to it, since it is ours."""
    seen = Seen(array.size, int(array.min(initial=255)), int(array.max(initial=0)))
    array.fill(255)
    return seen


def full(size: int, number: int) -> Seen:
    return Seen(size, number, number) if size else Seen(0, 255, 0)


class Buffers:
    """One array for each size, used again and again."""

    def __init__(self) -> None:
        self._made = {size: np.empty(size, np.uint8) for size in SIZES}

    def of(self, size: int, number: int) -> np.ndarray[Any, Any]:
        self._made[size].fill(number)
        return self._made[size]


class Far:
    def __init__(self) -> None:
        self._buffers, self._async = (
            Buffers(),
            Buffers(),
        )  # the latter for handlers that run on the loop
        self._weights = Seen(0, 0, 0)

    def setup(self) -> None:
        if self.queues_are_here():
            self._queues = DataQueue[Any]("far", is_master=True), DataQueue[Any]("near")

    @staticmethod
    def queues_are_here() -> bool:
        return os.environ["RANK"] == "0"

    @rpc
    def take(self, array: Any) -> Seen:
        return look(array)

    @rpc
    async def take_async(self, array: Any) -> Seen:
        return look(array)

    @rpc
    def give(self, size: int, number: int) -> Any:
        return self._buffers.of(size, number)

    @rpc
    async def give_async(self, size: int, number: int) -> Any:
        asyncio.get_running_loop().call_soon(self._async.of, size, 0)
        return {"of": [self._async.of(size, number)]}

    @rpc
    def items(self, size: int, number: int) -> Iterator[Any]:
        for place in range(ITEMS):
            yield self._buffers.of(size, number + place)

    @rpc
    async def items_async(self, size: int, number: int) -> AsyncIterator[Any]:
        for place in range(ITEMS):
            yield self._async.of(size, number + place)

    @rpc
    def load(self, state: dict[str, Any]) -> None:
        self._weights = look(state["w"])

    @rpc
    async def loaded(self) -> Seen:
        return self._weights

    @rpc
    async def get(self, place: int) -> Seen:
        return look((await self._queues[place].get_async())[0])

    @rpc
    async def put(self, place: int, size: int, number: int) -> None:
        array = self._async.of(size, number)
        put = self._queues[place].put_async(array)
        array.fill(0)
        await put


class Near:
    """Hands over, and notes what must arrive."""

    def __init__(self) -> None:
        self.group = RoleGroup("far")
        self.far = self.group[0]
        self.queues = DataQueue[Any]("far"), DataQueue[Any]("near", is_master=True)
        self.buffers = Buffers()
        self.calls: list[tuple[Any, Callable[[Any], Any], Any]] = []

    def hand_over(self, kind: str, size: int, number: int) -> None:
        array, expected = self.buffers.of(size, number), full(size, number)
        match kind:
            case "take" | "take_async":
                self._expect(self.far.call(kind, array), expected, Seen._make)
            case "give":
                self._expect(self.far.call(kind, size, number), expected, look)
            case "give_async":
                self._expect(
                    self.far.call(kind, size, number), expected, lambda got: look(got["of"][0])
                )
            case "items" | "items_async":
                seen = [look(item) for item in self.far.stream(kind, size, number)]
                assert seen == [full(size, number + place) for place in range(ITEMS)], kind
            case "broadcast":
                self.group.broadcast({"w": array}, method="load")
                array.fill(0)
                loaded = self.group.call("loaded").result(LIMIT_S)
                assert [Seen._make(seen) for seen in loaded] == [expected] * 2, kind
            case "queue 0" | "queue 1":
                place = int(kind[-1])
                self.queues[place].put(array)
                array.fill(0)
                assert Seen._make(self.far.call("get", place).result(LIMIT_S)) == expected, kind
                self.far.call("put", place, size, number).result(LIMIT_S)
                assert look(self.queues[place].get()[0]) == expected, kind
        array.fill(0)

    def _expect(self, future: Any, expected: Any, seen: Callable[[Any], Any]) -> None:
        self.calls.append((future, seen, expected))

    def finish(self) -> None:
        calls, self.calls = self.calls, []
        for future, seen, expected in calls:
            assert seen(future.result(LIMIT_S)) == expected, future


KINDS = ["take", "take_async", "give", "give_async", "items", "items_async", "broadcast"]
STEPS = st.lists(
    st.tuples(
        st.sampled_from([*KINDS, "queue 0", "queue 1"]),
        st.sampled_from(SIZES),
        st.integers(1, 250),
    ),
    min_size=1,
    max_size=12,
)


def near() -> None:
    asked = int(os.environ.get("RUNTIME_TEST_HANDOVERS", "0"))
    driver = Near()

    @settings(
        max_examples=asked or 12,
        derandomize=not asked,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate, Phase.shrink],
    )
    @given(STEPS)
    def every_value_arrives_as_it_was(steps: list[tuple[str, int, int]]) -> None:
        try:
            for step in steps:
                driver.hand_over(*step)
        finally:
            driver.finish()

    every_value_arrives_as_it_was()
    print("every value arrived as it was")
