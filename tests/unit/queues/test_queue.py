"""`DataQueue` as users see it, by its owner and by another process of the job."""

from __future__ import annotations

import asyncio
import gc
import pickle
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from runtime.base import waits
from runtime.base.wait_records import QueueLevel
from runtime.calls import context
from runtime.errors import Closed, Full, LeaseLost, MisuseError, RuntimeFault, Timeout
from runtime.queues.queue import DataQueue
from tests.unit.control import cluster

pytestmark = pytest.mark.looptime


def _queue(worker: cluster.Worker, name: str = "q", **settings: Any) -> DataQueue[Any]:
    loop = asyncio.get_running_loop()
    context.install(context.Context(loop, worker.endpoint, worker.client, worker.client))
    try:
        return DataQueue(name, **settings)
    finally:
        context.install(None)


@asynccontextmanager
async def _pair(**settings: Any) -> AsyncIterator[tuple[DataQueue[Any], DataQueue[Any]]]:
    """The owner's queue, and that of another process."""
    async with cluster.running(cluster.actors(("a", 2))) as (_, (one, other)):
        yield _queue(one, is_master=True, **settings), _queue(other)


async def test_items_of_any_type_arrive_as_they_were() -> None:
    async with _pair() as (owner, other):
        items = [b"x", b"y" * 300, "text", None, (1, 2), {"k": [1.5]}, bytes(100_000), bytearray(9)]
        await other.put_async(*items)
        assert await owner.get_async(3) == items[:3]
        assert await other.get_async(20) == items[3:]


async def test_plain_and_other_items_of_several_puts_come_out_of_one_get() -> None:
    async with _pair() as (owner, other):
        for queue in (owner, other):
            await other.put_async(b"plain", b"too")
            await other.put_async("text", b"y" * 300)
            await owner.put_async(bytes(100_000), b"small")
            assert sorted(await queue.get_async(9), key=len) == sorted(
                [b"plain", b"too", "text", b"y" * 300, bytes(100_000), b"small"], key=len
            )


async def test_an_answered_put_holds_on_to_no_item_though_its_future_is_kept() -> None:
    async with _pair() as queues:
        for queue in queues:
            future = queue.put_async(bytes(100))
            await future
            await asyncio.sleep(1)
            gc.disable()
            try:
                watched = weakref.ref(future)
                del future
                assert watched() is None  # no circle keeps it until the next collection
            finally:
                gc.enable()
            await queue.get_async()


async def test_a_put_that_timed_out_says_how_many_went_in() -> None:
    async with _pair(size=3) as queues:
        for queue in queues:
            with pytest.raises(Timeout) as caught:
                await queue.put_async(*range(5), timeout=1)
            assert caught.value.taken == 3
            assert "3 of 5 went in" in str(caught.value)
            assert await queue.get_async(9) == [0, 1, 2]


async def test_a_get_that_timed_out_or_was_cancelled_takes_nothing() -> None:
    async with _pair() as queues:
        for queue in queues:
            with pytest.raises(Timeout, match="waiting for 1 item; it holds 0"):
                await queue.get_async(timeout=0.5)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.5):
                    await queue.get_async()
            await queue.put_async("still there")
            await asyncio.sleep(1)
            assert await queue.get_async() == ["still there"]


class Unreadable(Exception):
    """Pickles make it of its one argument, and it takes two."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)


async def test_an_item_that_cannot_be_read_costs_no_other(caplog: pytest.LogCaptureFixture) -> None:
    async with _pair() as queues:
        for queue in queues:
            bad = Unreadable(1, "x")
            await queue.put_async((1, 2), bad, {3}, bad)
            assert await queue.get_async(3) == [(1, 2), {3}]
            assert "1 of 3 items cannot be read here" in caplog.text
            with pytest.raises(MisuseError, match=r"Unreadable.__init__\(\)"):
                await queue.get_async()
            await queue.put_async({5}, bad)
            [leased] = await queue.get_async(2, lease=True)
            await leased.ack_async()
            assert (await queue.statistics_async()).leased == 0


async def test_what_a_consumer_does_to_a_leased_item_is_gone_when_it_comes_back() -> None:
    async with _pair() as (owner, _):
        owner._context.endpoint._transport.stage = (  # type: ignore[method-assign]
            # as shared memory, which can be written to
            lambda buffers, broadcast: [memoryview(bytearray(one)) for one in buffers]
        )
        await owner.put_async(bytearray(100_000))
        for _ in range(2):
            [leased] = await owner.get_async(lease=True)
            assert leased.value[0] == 0
            leased.value[0] = 1
            await leased.nack_async()


async def test_a_lease_is_kept_by_ack_and_given_back_by_nack() -> None:
    async with _pair(lease_s=2.0) as (owner, other):
        await owner.put_async(*"abc")
        first, second, third = await other.get_async(3, lease=True)
        await first.ack_async()
        await second.nack_async()
        await asyncio.sleep(3)
        with pytest.raises(LeaseLost):
            await third.ack_async()
        assert await owner.get_async(9) == ["b", "c"]


async def test_iteration_ends_when_the_queue_is_closed_and_empty() -> None:
    async with _pair() as (owner, other):
        await other.put_async(1, 2, 3)
        await owner.close_async(for_all=True)
        with pytest.raises(Closed):
            await other.put_async(4)
        assert [item async for item in other] == [1, 2, 3]
        assert (await other.statistics_async()).closed


async def test_blocking_forms_on_the_peer_loop_name_the_async_ones() -> None:
    async with _pair() as (owner, other):
        for queue in (owner, other):
            with pytest.raises(MisuseError, match=r"await queue\.put_async"):
                queue.put(1)
            with pytest.raises(MisuseError, match=r"await queue\.get_async"):
                queue.get()
            with pytest.raises(MisuseError, match=r"await queue\.qsize_async"):
                queue.qsize()
            assert await queue.qsize_async() == 0


async def test_a_get_whose_owner_has_died_still_ends_at_its_timeout() -> None:
    async with cluster.running(cluster.actors(("a", 2))) as (job, (one, other)):
        owner = _queue(one, is_master=True)
        queue = _queue(other)
        await owner.put_async(1)
        assert await queue.get_async() == [1]
        begun = asyncio.get_running_loop().time()
        waiting = asyncio.get_running_loop().create_task(queue.get_async(timeout=3))
        await asyncio.sleep(1)
        await one.endpoint.close()
        await job.exited(one, "SIGKILL", -9, final=True)
        with pytest.raises(Timeout, match="has no owner"):
            await waiting
        assert asyncio.get_running_loop().time() - begun == pytest.approx(3, abs=0.1)


async def test_asking_without_waiting_takes_a_moment_where_nobody_owns_the_queue() -> None:
    async with cluster.running(cluster.actors(("a", 1))) as (_, (one,)):
        begun = asyncio.get_running_loop().time()
        with pytest.raises(Timeout, match="has no owner"):
            await _queue(one).get_async(timeout=0)
        assert asyncio.get_running_loop().time() - begun == pytest.approx(2, abs=0.1)


async def test_wrong_settings_are_named() -> None:
    async with _pair() as (owner, other):
        with pytest.raises(MisuseError, match="min_size=3 is more than batch_size=2"):
            await owner.get_async(2, min_size=3)
        with pytest.raises(MisuseError, match="timeout=-1"):
            await other.get_async(timeout=-1)
        with pytest.raises(MisuseError, match="item 1"):
            other.put_async(1, asyncio.get_running_loop())


async def test_a_large_item_beyond_the_bytes_is_refused_to_other_processes_too() -> None:
    async with _pair(max_bytes=1000) as (_, other):
        with pytest.raises(MisuseError, match=r"an item of 200. bytes never fits"):
            await other.put_async(bytes(2000))


async def test_a_second_owner_of_a_living_name_is_refused() -> None:
    async with cluster.running(cluster.actors(("a", 2))) as (_, (one, other)):
        queue = _queue(one, is_master=True)
        await queue.put_async(1)
        await asyncio.sleep(0.1)
        for _ in range(2):  # it may be tried again, for when the owner is dead
            second = _queue(other, is_master=True)
            await asyncio.sleep(0.1)
            with pytest.raises(MisuseError, match=r"owned by a-0\..*is_master=True in one"):
                await second.get_async()
        with pytest.raises(MisuseError, match="queue 'q' is already owned by this process"):
            _queue(one, is_master=True)


async def test_an_owner_that_cannot_register_says_so_and_the_process_goes_on() -> None:
    async with cluster.running(cluster.actors(("a", 2))) as (job, (one, other)):
        await job.service.close()
        queue = _queue(one, is_master=True)
        await asyncio.sleep(60)
        with pytest.raises(RuntimeFault, match="closed"):
            await queue.get_async()
        other.endpoint.export("echo", lambda text: text)
        assert await one.endpoint.call(other.endpoint.address, "echo", ("here",)) == "here"


async def test_a_queue_that_is_sent_is_the_receivers_way_to_it() -> None:
    async with cluster.running(cluster.actors(("a", 2))) as (_, (one, other)):
        owner = _queue(one, is_master=True)
        letter = pickle.dumps(owner)
        loop = asyncio.get_running_loop()
        context.install(context.Context(loop, other.endpoint, other.client, other.client))
        try:
            there = pickle.loads(letter)
        finally:
            context.install(None)
        await there.put_async("x")
        assert await owner.get_async() == ["x"]
        with pytest.raises(MisuseError):
            pickle.loads(letter)  # no job here


async def test_waits_levels_and_moved_items_are_visible_to_a_watcher() -> None:
    def list_awaited() -> list[tuple[str, str, tuple[str, ...]]]:
        return [(wait.kind, wait.queue, wait.on) for wait in waits.list_open_waits()]

    async with _pair(size=2) as (owner, other):
        _, moved_before = waits.count_progress()
        with pytest.raises(Timeout):
            await other.get_async(timeout=1)
        await other.statistics_async()
        assert waits.count_progress()[1] == moved_before

        getting = asyncio.create_task(other.get_async())
        await asyncio.sleep(1)
        assert list_awaited() == [("queue get", "q", ("a-0",))]

        put = owner.put_async(1, 2, 3, 4)
        await getting
        assert list_awaited() == []  # Nobody waits for the put yet.
        putting = asyncio.create_task(put)
        await asyncio.sleep(1)
        assert list_awaited() == [("queue put", "q", ("a-0",))]
        level = QueueLevel("q", "a-0", 2, 2, ("a-0",), ("a-1",), put_total=3, waiting=("a-0",))
        assert waits.list_queue_levels() == [replace(level, unclosed=("a-0",))]
        assert waits.list_served_calls() == []

        await other.get_async()
        await putting
        assert waits.count_progress()[1] == moved_before + 4 + 2
    assert waits.list_queue_levels() == []


async def test_confirmations_that_are_lost_with_their_link_are_repeated() -> None:
    async with cluster.running(cluster.actors(("a", 2))) as (job, (one, other)):
        owner = _queue(one, is_master=True)
        consumer = _queue(other)
        await owner.put_async(*range(5))
        assert await consumer.get_async() == [0]
        assert await consumer.get_async() == [1]
        [route] = [route for route in other.endpoint.caller.routes.list_all() if route.follow_ups]
        assert len(route.follow_ups) == 1, "the second answer has shown that the first arrived"

        # Both gets are served, and then nothing of the consumer arrives any more.
        gets = asyncio.gather(consumer.get_async(), consumer.get_async())
        job.network.stall(one.peer, asyncio.get_running_loop().time() + 0.1)
        await asyncio.sleep(0.05)
        job.network.stall(other.peer, asyncio.get_running_loop().time() + 0.2)
        assert await gets == [[2], [3]]
        route.link.cut("connection lost")
        await asyncio.sleep(10)

        one.endpoint.mark_dead(other.peer, "SIGKILL")
        assert await owner.get_async(9) == [4]


async def test_a_size_in_the_place_of_is_master_is_refused() -> None:
    async with cluster.running(cluster.actors(("a", 1))) as (_, (worker,)):
        with pytest.raises(MisuseError, match=r"DataQueue\('q', is_master=True, size=64\)"):
            _queue(worker, is_master=64)
        await _queue(worker, is_master=1).put_async("item")


@pytest.mark.parametrize("size", [40_000, 400_000])
async def test_a_flood_of_puts_waits_in_its_producer_and_holds_up_nothing_else(size: int) -> None:
    count = 24 * 1024**2 // size
    async with cluster.running(cluster.actors(("a", 2))) as (_, (one, other)):
        owner = _queue(one, is_master=True, size=1)
        _queue(one, "scores", is_master=True)
        puts = [_queue(other).put_async((number, bytes(size))) for number in range(count)]
        await asyncio.sleep(1)
        assert (await owner.statistics_async()).waiting_producers * size < 17 * 1024**2

        async with asyncio.timeout(2):
            await _queue(other, "scores").put_async(0.5)
            with pytest.raises(Full):
                await _queue(other).put_async("impatient", timeout=0)
            with pytest.raises(Timeout) as caught:
                await _queue(other).put_async("late", timeout=1)
            assert caught.value.taken == 0

        puts.pop(count - 1).cancel()
        puts.pop(1).cancel()
        await asyncio.sleep(1)
        numbers = [(await owner.get_async())[0][0] for _ in puts]
        assert numbers == [0, *range(2, count - 1)]
        assert await owner.qsize_async() == 0


async def test_a_put_that_may_not_wait_goes_in_behind_a_flood_for_which_there_is_room() -> None:
    async with _pair() as (owner, other):
        puts = [other.put_async(bytes(1024**2), timeout=0) for _ in range(40)]
        await asyncio.gather(*puts)
        assert await owner.qsize_async() == 40
