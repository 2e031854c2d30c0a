"""A queue's owner decides who gets which items, who waits, and what comes back."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from runtime.base.weight_versions import ItemOrigin, PublicationId
from runtime.errors import Closed, LeaseLost, MisuseError
from runtime.queues import owner as owner_module
from runtime.queues.messages import GetItems, GetResult, PutItems, PutResult, ReturnItems
from runtime.queues.owner import QueueOwner
from runtime.wire.codec import Encoded, split_payloads
from tests.support.work_counters import LineCounter

pytestmark = pytest.mark.looptime


def items(*numbers: int, size: int = 1) -> list[Encoded]:
    return [Encoded(bytes([number]) * size, []) for number in numbers]


class Queue:
    """An owner, with the defaults of most tests."""

    def __init__(self, size: int = 100, max_bytes: int | None = None, lease_s: float | None = None):
        self.owner = QueueOwner("q", size, max_bytes, lease_s)
        self.calls = 0

    async def put(
        self,
        *numbers: int,
        timeout: float | None = None,
        version: int | None = None,
        whole: bool = False,
        size: int = 1,
    ) -> int:
        request = PutItems(version, whole, timeout)
        answer = await self.owner.put(request, items(*numbers, size=size))
        result, _ = split_payloads(answer, PutResult)
        return result.taken

    async def get(
        self,
        most: int = 100,
        least: int = 1,
        timeout: float | None = 0,
        *,
        peer: str = "c",
        version: int | None = None,
        lease: bool = False,
        took: bool = True,
    ) -> list[int]:
        self.calls += 1
        id = self.calls
        answer = await self.owner.get(GetItems(least, most, version, lease, timeout), peer, id)
        _, found = split_payloads(answer)
        if took and not lease:
            self.owner.confirm_delivery(peer, id)
        return [item.body[0] for item in found]


async def started(work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    task = asyncio.get_running_loop().create_task(work)
    await asyncio.sleep(0.001)
    return task


async def test_a_put_of_many_goes_in_item_by_item_and_a_timeout_says_how_many_did() -> None:
    queue = Queue(size=3)
    waiting = await started(queue.put(1, 2, 3, 4, 5, timeout=5))
    assert await queue.get(1) == [1]
    await asyncio.sleep(6)
    assert waiting.result() == 4
    assert await queue.get() == [2, 3, 4]
    assert await queue.put(1, 2, 3, 4, timeout=0) == 3


async def test_puts_go_in_in_the_order_in_which_they_came() -> None:
    queue = Queue(size=2)
    puts = [await started(queue.put(*numbers)) for numbers in ([1, 2], [3, 4], [5])]
    assert [await queue.get(1) for _ in range(5)] == [[1], [2], [3], [4], [5]]
    await asyncio.gather(*puts)


async def test_bytes_are_bounded_and_what_never_fits_is_refused_at_once() -> None:
    queue = Queue(size=3, max_bytes=10)
    assert await queue.put(1, 2, 3, size=4, timeout=0) == 2
    with pytest.raises(MisuseError, match="an item of 11 bytes never fits"):
        await queue.put(1, size=11)
    with pytest.raises(MisuseError, match="a group of 4 items never fits"):
        await queue.put(1, 2, 3, 4, whole=True)
    with pytest.raises(MisuseError, match="never has more than 3"):
        await queue.get(9, 4)


async def test_a_group_goes_in_whole_and_comes_out_whole() -> None:
    queue = Queue(size=5)
    await queue.put(1, 2, 3)
    waiting = await started(queue.put(4, 5, 6, whole=True))
    assert await queue.put(7, timeout=0) == 0, "it came later"
    assert await queue.get(1) == [1]
    await waiting
    assert await queue.get(4) == [2, 3], "the group is left: it does not fit"
    assert await queue.get(1) == [4, 5, 6], "rather too many than a part of it"
    assert await queue.put(1, 2, 3, 4, 5, timeout=0) == 5
    assert await queue.put(6, 7, whole=True, timeout=1) == 0


async def test_a_get_waits_for_as_many_as_it_wants_and_lets_others_pass() -> None:
    queue = Queue()
    many = await started(queue.get(5, 3, None))
    one = await started(queue.get(1, 1, None))
    await queue.put(1, 2)
    await asyncio.sleep(1)
    assert (one.result(), many.done()) == ([1], False)
    await queue.put(3, 4)
    assert await many == [2, 3, 4]


async def test_a_get_that_was_cancelled_or_timed_out_leaves_everything_in_order() -> None:
    queue = Queue()
    waiting = await started(queue.get(5, 3, 1.0))
    await queue.put(1, 2)
    assert await waiting == []
    waiting = await started(queue.get(5, 5, None))
    waiting.cancel()
    await queue.put(3, 4, 5)
    assert await queue.get() == [1, 2, 3, 4, 5]


async def test_what_a_consumer_has_not_taken_comes_back_first_and_in_order() -> None:
    queue = Queue()
    await queue.put(1, 2, 3, 4, 5)
    assert await queue.get(2, peer="a", took=False) == [1, 2]
    assert await queue.get(1, peer="b") == [3]
    queue.owner.handle_loss("a", "SIGKILL")
    queue.owner.handle_loss("b", "SIGKILL")
    assert await queue.get() == [1, 2, 4, 5]
    with pytest.raises(Closed, match="a is dead"):
        await queue.get(peer="a")


async def test_a_lease_that_is_late_comes_back_and_its_ack_is_refused() -> None:
    queue = Queue(lease_s=2.0)
    await queue.put(1, 2, 3)
    assert await queue.get(2, lease=True) == [1, 2]
    queue.owner.settle_lease("c", 1, 0, True)
    queue.owner.settle_lease("c", 1, 0, True)  # the answer to the first was lost
    with pytest.raises(LeaseLost):
        queue.owner.settle_lease("other", 1, 1, True)
    await asyncio.sleep(3)
    with pytest.raises(LeaseLost):
        queue.owner.settle_lease("c", 1, 1, True)
    assert await queue.get() == [2, 3]
    assert queue.owner.compute_statistics().came_back == 1


async def test_older_versions_are_dropped_and_make_room_for_those_who_wait() -> None:
    queue = Queue(size=3)
    await queue.put(1, version=1)
    await queue.put(2, version=2)
    await queue.put(3)
    waiting = await started(queue.put(4, version=2))
    assert await queue.get(1, version=2) == [2]
    await waiting
    assert await queue.get(version=2) == [3, 4]
    assert queue.owner.compute_statistics().dropped == 1


async def test_a_closed_queue_refuses_puts_and_gives_out_the_rest() -> None:
    queue = Queue(size=2)
    await queue.put(1)
    waiting = await started(queue.put(2, 3))
    queue.owner.close()
    with pytest.raises(Closed, match="1 of 2 items went in"):
        await waiting
    with pytest.raises(Closed):
        await queue.put(4)
    assert await queue.get(5, 2) == [1, 2], "less than wanted must do"
    with pytest.raises(Closed, match="closed and empty"):
        await queue.get(timeout=None)


async def test_consumers_of_a_closed_queue_wait_for_what_others_hold() -> None:
    queue = Queue()
    await queue.put(1)
    await queue.get(peer="a", lease=True)
    queue.owner.close()
    own = await started(queue.get(timeout=None, peer="a"))
    other = await started(queue.get(timeout=None, peer="b"))
    with pytest.raises(Closed):
        await own
    assert not other.done()
    queue.owner.settle_lease("a", 1, 0, False)
    assert await other == [1]


async def test_rates_are_of_the_last_seconds() -> None:
    queue = Queue()
    for _ in range(20):
        await queue.put(1, 2)
        await queue.get(1)
        await asyncio.sleep(0.5)
    found = queue.owner.compute_statistics()
    assert found.put_rate == pytest.approx(4, rel=0.2)
    assert found.get_rate == pytest.approx(2, rel=0.2)
    await asyncio.sleep(20)
    assert queue.owner.compute_statistics().put_rate == 0


async def test_a_cancelled_request_is_not_served_in_the_same_turn() -> None:
    queue = Queue(size=1)
    queue.owner.get(GetItems(1, 1, None, lease=False), "c", 99).cancel()
    await queue.put(1)
    queue.owner.put(PutItems(), items(2)).cancel()
    assert await queue.get() == [1]
    assert await queue.get() == []
    statistics = queue.owner.compute_statistics()
    assert (statistics.waiting_producers, statistics.waiting_consumers) == (0, 0)


async def test_the_waiting_get_of_a_dead_consumer_is_not_given_what_comes_back() -> None:
    queue = Queue()
    await queue.put(1)
    await queue.get(peer="a", took=False)
    waiting = queue.owner.get(GetItems(1, 1, None, lease=False), "a", 99)
    queue.owner.handle_loss("a", "SIGKILL")
    assert waiting.cancelled()
    assert await queue.get() == [1]


@pytest.mark.parametrize("bounds", [{"size": 8}, {"max_bytes": 5}])
async def test_the_bounds_yield_to_a_get_that_lacks_items_and_no_further(bounds) -> None:
    queue = Queue(**bounds)
    puts = [await started(queue.put(n, n, n, whole=True)) for n in range(7)]
    assert await queue.get(8, 8, None) == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    assert queue.owner.compute_statistics().depth == (6 if "size" in bounds else 3)
    for put in puts:
        put.cancel()


async def test_a_consumer_and_a_producer_that_both_poll_get_past_the_bounds() -> None:
    queue = Queue(size=4)
    await queue.put(1, 2, 3)
    assert await queue.put(4, 5, whole=True, timeout=0) == 0
    assert await queue.get(4, 4) == []
    assert await queue.put(4, 5, whole=True, timeout=0) == 2
    assert await queue.get(4, 4) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("seed", range(30))
async def test_no_mix_of_bounds_groups_and_leases_deadlocks(seed: int) -> None:
    rng = random.Random(seed)
    size = rng.randint(1, 12)
    queue = Queue(size, rng.choice([None, 3 * size]))
    counts = [rng.randint(1, size) for _ in range(40)]
    got = []

    async def produce() -> None:
        for count in counts:
            await queue.put(*range(count), whole=rng.random() < 0.8, size=rng.randint(1, 3))
        queue.owner.close()

    async def consume(peer: str) -> None:
        """Acknowledge each batch only when the next is there."""
        held = []
        is_open = True
        while is_open:
            queue.calls += 1
            call_id = queue.calls
            request = GetItems(rng.randint(1, size), size, None, lease=True)
            try:
                _, batch = split_payloads(await queue.owner.get(request, peer, call_id))
            except Closed:
                is_open, batch = False, []
            for lease in held:
                queue.owner.settle_lease(peer, *lease, True)
            got.extend(held)
            held = [(call_id, place) for place in range(len(batch))]

    async with asyncio.timeout(1000):
        await asyncio.gather(produce(), *map(consume, "abc"))
    assert len(got) == sum(counts)


async def test_drops_are_counted() -> None:
    queue = Queue()
    for _ in range(3):
        await queue.put(1, version=1)
        await queue.put(0, version=0)
        await queue.get(version=1)
    drops = queue.owner.measure_level("a-0", (), ()).describe_drops()
    assert drops == "3 of 6 items dropped"


async def test_only_what_a_resume_has_undone_is_dropped_also_after_a_lease() -> None:
    queue = Queue()
    origins = [
        PublicationId("policy", 11, 10),  # The trainer has resumed at this version.
        PublicationId("policy", 12, 11),
        PublicationId("critic", 12, 11),
        PublicationId("policy", 22, 11),  # It was published anew.
        None,
    ]
    for number, origin in enumerate(origins):
        await queue.owner.put(
            PutItems(
                origin.version if origin else 11,
                origin=(ItemOrigin(origin, False),) if origin else (),
            ),
            items(number),
        )
    await queue.get(peer="dead", lease=True)
    queue.owner.handle_loss("dead", "SIGKILL")

    request = GetItems(1, 9, 9, lease=False, resumes=(PublicationId("policy", 21, 10),))
    _, found = split_payloads(await queue.owner.get(request, "c", 99))
    assert [item.body[0] for item in found] == [0, 2, 3, 4]


@pytest.mark.parametrize(
    ("is_published", "min_size", "expected"), [(True, 1, 2), (True, 3, 4), (False, 1, 4)]
)
async def test_a_get_does_not_mix_a_trainers_steps_across_a_resume(
    is_published: bool, min_size: int, expected: int
) -> None:
    queue = Queue()
    for number, version in enumerate([3, 4, 4, 5], 1):
        origin = ItemOrigin(PublicationId("policy", number, version), is_published)
        await queue.owner.put(PutItems(None, origin=(origin,)), items(number))
    answer = await queue.owner.get(GetItems(min_size, 9, None, lease=False), "c", 99)
    _, found = split_payloads(answer)
    assert len(found) == expected


async def test_what_a_resume_has_undone_is_dropped_also_after_a_consumer_sent_it_back() -> None:
    queue = Queue()
    both_policies = tuple(
        ItemOrigin(PublicationId(name, 12, 11), False) for name in ("opponent", "policy")
    )
    await queue.owner.put(PutItems(11, origin=both_policies), items(0))
    await queue.put(1, version=11)
    answer = await queue.owner.get(GetItems(1, 9, None, lease=False), "c", 98)
    result, unused = split_payloads(answer, GetResult)
    queue.owner.confirm_delivery("c", 98)
    queue.owner.return_items(ReturnItems(result.groups, 98), "c", unused)

    request = GetItems(1, 9, 9, lease=False, resumes=(PublicationId("policy", 21, 10),))
    _, found = split_payloads(await queue.owner.get(request, "c", 99))
    assert [item.body[0] for item in found] == [1]


async def test_the_bounds_can_be_reached_exactly() -> None:
    queue = Queue(size=2, max_bytes=10)
    assert await queue.put(1, 2, size=5, whole=True, timeout=0) == 2
    answer = await queue.owner.put(PutItems(timeout=0), items(3))
    result, _ = split_payloads(answer, PutResult)
    assert result.why == "queue 'q' has no room: 2 of 2 items, 10 of 10 bytes; 0 of 1 went in"
    assert await queue.get(least=2) == [1, 2]


@pytest.mark.parametrize("seed", range(5))
async def test_items_and_statistics_are_those_of_a_list(seed: int) -> None:
    rng = random.Random(seed)
    queue = Queue()
    assert not any(queue.owner.compute_statistics())
    assert queue.owner.drained.is_set()
    versions: dict[int, int] = {}
    totals = dict.fromkeys(["put_total", "got_total", "dropped", "came_back"], 0)
    for step in range(20):
        for number in range(3 * step, 3 * step + 3):
            versions[number] = rng.randrange(4)
            totals["put_total"] += await queue.put(number, version=versions[number], size=2)
        oldest = rng.randrange(3)
        kept = [number for number, version in versions.items() if version >= oldest]
        taken = await queue.get(2, version=oldest, took=False)
        assert taken == kept[:2]
        totals["dropped"] += len(versions) - len(kept)
        totals["got_total"] += len(taken)
        if rng.random() < 0.5:
            queue.owner.give_back("c", queue.calls)
            totals["came_back"] += len(taken)
        else:
            queue.owner.confirm_delivery("c", queue.calls)
            del kept[:2]
        versions = {number: versions[number] for number in kept}
        expected = totals | {"depth": len(kept), "bytes": 2 * len(kept), "waiting_consumers": 0}
        assert expected.items() <= queue.owner.compute_statistics()._asdict().items()
        assert queue.owner.drained.is_set() == (not kept)


async def count_lines_of_operations(depth: int) -> int:
    """Count the lines that some operations take with `depth` items, and as many waiting puts."""
    queue = Queue(size=depth)
    puts = [
        queue.owner.put(PutItems(version, False, None), items(0)) for version in range(2 * depth)
    ]
    with LineCounter("runtime/queues") as lines:
        for version in range(20):
            await queue.get(2, version=3 * version, lease=True)
            queue.owner.settle_lease("c", queue.calls, 0, is_acknowledged=False)
            queue.owner.settle_lease("c", queue.calls, 1, is_acknowledged=True)
    assert sum(put.done() for put in puts) > depth
    return lines.count


async def test_the_work_of_an_operation_does_not_grow_with_the_depth() -> None:
    assert await count_lines_of_operations(5000) < 1.2 * await count_lines_of_operations(100)


async def test_a_get_stops_at_the_buffers_that_one_message_can_carry(monkeypatch) -> None:
    monkeypatch.setattr(owner_module, "LIMITS", SimpleNamespace(record_buffers=2))
    queue = Queue()
    await queue.owner.put(PutItems(), [Encoded(bytes([number]), [b"x"]) for number in range(6)])
    assert await queue.get() == [0, 1]
    assert await queue.get(least=3) == [2, 3, 4]


async def test_only_the_latest_dead_consumers_are_remembered(monkeypatch) -> None:
    monkeypatch.setattr(owner_module, "_MAX_REMEMBERED_IDS", 2)
    queue = Queue()
    for peer in "abc":
        queue.owner.handle_loss(peer, "SIGKILL")
    assert await queue.get(peer="a") == []
    with pytest.raises(Closed, match="b is dead"):
        await queue.get(peer="b")


async def test_the_death_of_all_consumers_costs_linear_work() -> None:
    async def count_lines(size: int) -> int:
        queue = Queue(size)
        peers = [f"w-{rank}" for rank in range(size)]
        await queue.put(*range(size))
        for peer in peers:
            await queue.get(most=1, peer=peer, lease=True)
        request = GetItems(1, 1, None, False, None)
        answers = [queue.owner.get(request, peer, 0) for peer in peers]
        with LineCounter() as lines:
            for peer in peers:
                queue.owner.handle_loss(peer, "SIGKILL")
        assert all(answer.done() for answer in answers)
        await asyncio.sleep(0)
        assert len(await queue.get(most=size)) == size
        assert not queue.owner._gets_by_peer
        assert not queue.owner._delivery_ids_by_peer
        return lines.count

    assert await count_lines(160) < 11 * await count_lines(16)


async def test_a_rate_counts_from_the_oldest_sample_of_the_last_ten_seconds() -> None:
    queue = Queue()
    for count in (50, 7, 3):
        await queue.put(*range(count))
        await queue.get()
        await asyncio.sleep(1)
    await asyncio.sleep(8)
    statistics = queue.owner.compute_statistics()
    assert (statistics.put_rate, statistics.get_rate) == (1, 1)


async def test_items_that_are_sent_back_twice_come_back_once() -> None:
    queue = Queue()
    await queue.put(1)
    answer = await queue.owner.get(GetItems(1, 9, None, lease=False), "c", 98)
    result, unused = split_payloads(answer, GetResult)
    queue.owner.confirm_delivery("c", 98)
    for _ in range(2):
        queue.owner.return_items(ReturnItems(result.groups, 98), "c", unused)
    assert queue.owner.compute_statistics().depth == 1


async def test_a_small_put_goes_in_once_the_large_one_before_it_has_timed_out() -> None:
    queue = Queue(size=3)
    await queue.put(1, 2)
    large = await started(queue.put(3, 4, whole=True, timeout=5))
    small = await started(queue.put(5, timeout=60))
    assert (await large, await small) == (0, 1)


async def test_a_closed_queue_keeps_to_min_size_while_earlier_items_may_still_come() -> None:
    queue = Queue()
    await queue.put(1)
    queue.owner.set_restoring(True)
    queue.owner.close()
    assert await queue.get(least=2) == []
    queue.owner.set_restoring(False)
    assert await queue.get(least=2) == [1]


async def test_the_limit_of_bytes_holds_again_once_a_get_that_needed_more_is_served() -> None:
    queue = Queue(max_bytes=10)
    assert await queue.get(least=3) == []
    assert await queue.put(1, 2, 3, size=6, timeout=0) == 3
    assert await queue.get(least=3) == [1, 2, 3]
    assert await queue.put(4, 5, 6, size=6, timeout=0) == 1


async def test_the_bounds_yield_to_a_get_that_has_timed_out_and_no_further() -> None:
    queue = Queue(max_bytes=10)
    assert await queue.get(least=3) == []
    assert await queue.put(1, 2, 3, 4, size=6, timeout=0) == 3


async def test_a_loop_that_is_left_gives_back_the_items_that_it_has_not_come_to() -> None:
    queue = Queue()
    await queue.put(1, 2, 3)
    await queue.owner.get(GetItems(1, 9, None, lease=False, is_loop=True), "c", 99)
    queue.owner.leave_loop("c", 99, first_unused=1)
    assert await queue.get(peer="other") == [2, 3]
    queue.owner.undo_loops("c")
    assert await queue.get(peer="other") == [1], "its body may have failed at this item"


@pytest.mark.parametrize(
    ("min_size", "min_version", "awaited"),
    [(1, None, "1 item"), (2, None, "2 items"), (2, 7, "2 items of version 7 or newer")],
)
async def test_a_get_that_times_out_says_what_it_has_waited_for(
    min_size: int, min_version: int | None, awaited: str
) -> None:
    request = GetItems(min_size, 9, min_version, lease=False, timeout=5)
    result, _ = split_payloads(await Queue().owner.get(request, "c", 1), GetResult)
    assert result.why == f"queue 'q': waiting for {awaited}; it holds 0"


@pytest.mark.parametrize(("options", "shuts_out"), [({}, False), ({"shuts_out": True}, True)])
async def test_a_waiting_put_is_shut_out_only_if_the_close_says_so(options, shuts_out) -> None:
    """A put that is shut out fails the job, which the return of a reader must not do."""
    queue = Queue(size=1)
    waiting = await started(queue.put(1, 2))
    queue.owner.close(**options)
    with pytest.raises(Closed) as refusal:
        await waiting
    assert refusal.value.shuts_out == shuts_out


@pytest.mark.parametrize(
    ("lease", "is_loop", "is_at_once"),
    [(False, False, True), (True, False, False), (False, True, False)],
)
async def test_a_put_need_not_wait_for_a_reader_that_confirms_only_after_its_work(
    lease: bool, is_loop: bool, is_at_once: bool
) -> None:
    owner = Queue().owner
    waiting = owner.get(GetItems(1, 1, None, lease, is_loop=is_loop), "c", 1)
    assert owner.hands_out_at_once == is_at_once
    waiting.cancel()
