"""Many deadlines by one timer."""

from __future__ import annotations

import asyncio

import pytest

from runtime.calls.loops.timers import Timers

pytestmark = pytest.mark.looptime


class Item:
    def __init__(self, deadline: float) -> None:
        self.deadline: float | None = deadline
        self.name = deadline


async def test_each_is_due_at_its_time_and_what_is_forgotten_never() -> None:
    loop = asyncio.get_running_loop()
    due = list[tuple[float, float]]()
    timers = Timers[Item](loop, lambda item: due.append((item.name, loop.time())))
    start = loop.time()
    items = [Item(start + when) for when in (3.0, 1.0, 2.0, 9.0, 1.5)]
    for item in items:
        timers.add(item)
    timers.forget(items[4])
    timers.forget(items[4])
    assert len(timers._heap) - timers._stale_entry_count == 4
    await asyncio.sleep(5)
    assert [round(when - start, 2) for _, when in due] == [1.0, 2.0, 3.0]
    assert [name for name, _ in due] == [items[n].name for n in (1, 2, 0)]
    timers.close()
    await asyncio.sleep(5)
    assert len(due) == 3


async def test_long_deadlines_of_quick_calls_do_not_pile_up() -> None:
    timers = Timers[Item](asyncio.get_running_loop(), lambda _: None)
    for _ in range(10_000):
        item = Item(3600.0)
        timers.add(item)
        timers.forget(item)
    assert len(timers._heap) < 200
    timers.close()
