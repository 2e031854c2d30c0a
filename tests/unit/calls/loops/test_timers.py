"""Many deadlines by one timer."""

from __future__ import annotations

import asyncio

import pytest

from runtime.calls.loops.timers import OverdueWatch, Timers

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


async def test_an_item_that_stays_is_reported_once_at_its_time() -> None:
    loop = asyncio.get_running_loop()
    start = loop.time()
    reports = []
    watch = OverdueWatch(loop, lambda name: reports.append((name, loop.time() - start)))
    for name in ("removed", "first", "removed later", "second"):
        watch.add(name, 10)
        await asyncio.sleep(1)
    del watch.due_times["removed"]
    await asyncio.sleep(7.5)
    del watch.due_times["removed later"]
    await asyncio.sleep(18.5)
    watch.add("after a pause", 10)
    await asyncio.sleep(100)
    assert reports == [("first", 11), ("second", 13), ("after a pause", 40)]
    assert list(watch.due_times) == ["first", "second", "after a pause"]


async def test_items_that_come_and_go_share_one_timer() -> None:
    loop = asyncio.get_running_loop()
    reports = []
    watch = OverdueWatch(loop, reports.append)
    timers = set()
    for number in range(50):
        watch.add(number, 10)
        await asyncio.sleep(0.1)
        del watch.due_times[number]
        timers.add(watch._timer)
    await asyncio.sleep(100)
    assert (len(timers), watch._timer, reports) == (1, None, [])


async def test_many_overdue_items_are_reported_in_few_looks() -> None:
    loop = asyncio.get_running_loop()
    report_times = []
    watch = OverdueWatch(loop, lambda _: report_times.append(loop.time()))
    for number in range(200):
        watch.add(number, 10)
        await asyncio.sleep(0.01)
    await asyncio.sleep(100)
    assert (len(report_times), len(set(report_times))) == (200, 3)
