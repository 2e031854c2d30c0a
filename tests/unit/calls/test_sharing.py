"""Futures that travel between endpoints on a memory network: as arguments, and within values."""

from __future__ import annotations

import asyncio
import copy
import pickle
import threading
from concurrent.futures import InvalidStateError
from typing import Any

import pytest

from runtime.base import held_values
from runtime.calls import sharing
from runtime.calls.actor import RoleActor
from runtime.calls.calling.routes import SEND_WINDOW_BYTES
from runtime.calls.future import Future
from runtime.calls.group import RoleGroup
from runtime.calls.outgoing import CallOptions
from runtime.calls.references import exchange
from runtime.errors import CallGroupError, MisuseError, RemoteError, Timeout, ValueLostError
from runtime.transport.base import Record
from runtime.wire import codec, messages
from tests.support.endpoints import count_calls
from tests.support.work_counters import LineCounter
from tests.unit.calls.support import World, echo, settle, until, world
from tests.unit.calls.workers import blocking, worker


def export_keeper(job: World, rank: int) -> list[Any]:
    """Give a worker the method "keep", and return the list to which that appends its argument."""
    kept: list[Any] = []

    async def keep(value: Any) -> None:
        kept.append(value)

    worker(job, rank).export("keep", keep)
    return kept


async def lend(job: World, future: Future[Any], rank: int = 0) -> Future[Any]:
    """Return `future` as a worker has borrowed it."""
    kept = export_keeper(job, rank)
    await RoleGroup("w")[rank].call("keep", [future])
    return kept.pop()[0]


def make_actor(**options: Any) -> RoleActor:
    actor = RoleGroup("w")[0]
    return RoleActor(actor.info, actor._endpoint, CallOptions(**options))


# -- arguments ----------------------------------------------------------------------------------


async def test_every_way_to_call_gives_the_values_of_direct_arguments(job: World) -> None:
    group = RoleGroup("w")
    five = group[1].call("echo", 5)
    assert await group[0].call("plain", five, y=sharing.put(2)) == 7
    assert await group.call("plain", five) == [5, 105, 205]
    assert await group.call_any("echo", five.then(str)) == "5"
    assert await group[0].call("echo", group.call("who")) == [0, 1, 2]
    assert [item async for item in group[0].stream("echo", five)] == [5]
    assert await group[0].call("echo", sharing.put(five)) == 5, "a future of a future"


async def test_a_small_value_comes_with_its_call(job: World) -> None:
    owner = job._open[0]
    actor = RoleGroup("w")[0]
    two = sharing.put(2)
    assert await actor.call("plain", two, y=two) == 4
    assert await actor.call("echo", sharing.put(bytes(10_000))) == bytes(10_000)
    assert count_calls(owner).calls_in == 0, "the owner was asked nothing"
    assert not owner.futures.is_needed

    assert await actor.call("echo", sharing.put(bytes(100_000))) == bytes(100_000)
    assert count_calls(owner).calls_in > 0, "a value that the link has to copy is fetched"


async def test_only_the_first_of_several_calls_brings_its_value(job: World) -> None:
    actor = RoleGroup("w")[0]
    hanging = actor.call("hang")
    assert await actor.call("echo", sharing.put(1)) == 1
    assert count_calls(job._open[0]).calls_in > 0
    hanging.cancel()


async def test_a_direct_argument_that_also_lies_in_another_is_borrowed(job: World) -> None:
    kept: list[Any] = []

    async def keep_second(value: Any, futures: list[Any]) -> Any:
        kept.extend(futures)
        return value

    worker(job, 0).export("keep_second", keep_second)
    future = sharing.put("value")
    assert await RoleGroup("w")[0].call("keep_second", future, [future]) == "value"
    del future
    await settle()
    assert job._open[0].futures.is_needed
    kept.clear()
    await until(lambda: not job._open[0].futures.is_needed)


@pytest.mark.parametrize(("keeps_order", "expected"), [(True, [1, 2, 3]), (False, [2, 3, 1])])
async def test_later_calls_wait_behind_one_whose_argument_is_pending(
    job: World, keeps_order: bool, expected: list[int]
) -> None:
    kept = export_keeper(job, 0)
    actor = make_actor(keeps_order=keeps_order)
    pending = sharing.create_pending("a number")
    calls = [actor.call("keep", value) for value in (pending, sharing.put(2), 3)]
    await actor.ping()
    assert "an argument is not there yet (a number)" in repr(calls[0])
    if not keeps_order:
        await calls[2]
    pending.store(1)
    await asyncio.gather(*calls)
    assert kept == expected


async def test_a_call_that_gives_up_its_argument_lets_the_next_one_go(job: World) -> None:
    pending = sharing.create_pending("a number")
    actor = RoleGroup("w")[0]
    cancelled = actor.call("echo", pending)
    timed_out = actor.options(timeout=0.01).call("echo", pending)
    later = actor.call("echo", "later")
    cancelled.cancel()
    with pytest.raises(Timeout, match="argument is not there yet"):
        await timed_out
    assert await later == "later"
    assert not pending.done()


async def test_a_failed_argument_fails_the_call_with_its_own_error(job: World) -> None:
    kept = export_keeper(job, 0)
    group = RoleGroup("w")
    failed = group[2].call("echo", group[1].call("odd_fails", "why"))
    with pytest.raises(KeyError, match="why") as caught:
        await group[0].call("keep", failed)
    assert (caught.value.role, caught.value.rank) == ("w", 1)
    assert caught.value.remote_traceback.count("Traceback") == 1

    hanging = group[1].call("hang")
    after_cancelled = group[0].call("keep", hanging)
    hanging.cancel()
    with pytest.raises(RemoteError, match="CancelledError"):
        await after_cancelled

    with pytest.raises(MisuseError, match="cannot be passed on"):
        await group[0].call("keep", group[1].call("who").then(lambda _: threading.Lock()))
    assert kept == []


async def test_what_the_program_does_to_a_result_does_not_travel(job: World) -> None:
    group = RoleGroup("w")
    future = group[0].call("echo", [1])
    future.add_done_callback(lambda done: done.result().append(2))
    assert await group[1].call("echo", future) == [1]
    assert future.result() == [1, 2]


async def test_a_wait_at_the_end_of_a_long_chain_names_the_call_that_runs(job: World) -> None:
    group = RoleGroup("w")
    chain = [group[2].call("hang")]
    for index in range(600):
        chain.append(group[index % 2].call("echo", chain[-1]))
    [wait] = chain[-1]._list_awaited()
    assert (wait.what, wait.on) == ("w.hang()", ("w-2",))
    for future in chain:
        future.cancel()


async def test_a_call_that_must_not_block_waits_on_its_route(job: World) -> None:
    actor = make_actor(blocks=False, raw=True)
    pending = sharing.create_pending("a number")
    first = actor.call("echo", pending)
    large = bytes(SEND_WINDOW_BYTES)
    later = await blocking(lambda: [actor.call("echo", large), actor.call("echo", [3])])
    pending.store(1)
    assert await asyncio.gather(first, *later) == [1, large, [3]]
    assert later[1].result() is not later[1].result()


async def test_a_result_that_is_set_by_hand_is_a_copy_and_is_set_once(job: World) -> None:
    future = sharing.create_pending("a value")
    value = [1]
    future.set_result(value)
    value.append(2)
    with pytest.raises(InvalidStateError, match="is done already"):
        future.set_result(value)
    assert await future == [1]


# -- borrowed futures ---------------------------------------------------------------------------


async def test_a_borrowed_future_is_fetched_only_when_it_is_read(job: World) -> None:
    original = sharing.put(bytearray(100_000))
    held_by_owner = held_values.count_bytes()
    borrowed = await lend(job, original)
    await sharing.when_ready([borrowed])
    assert held_values.count_bytes() <= held_by_owner
    assert borrowed.id == original.id
    assert repr(borrowed) == "<Future: the value of a future of me-0>"

    first = await borrowed
    first[0] = 1
    assert borrowed.result() == original.result() == bytearray(100_000)
    assert (await RoleGroup("w")[0].call("echo", {"key": original}))["key"] is original


async def test_a_borrower_waits_for_the_call_but_only_the_owner_cancels_it(job: World) -> None:
    original = RoleGroup("w")[1].call("hang")
    borrowed = await lend(job, original)
    await until(lambda: borrowed._list_awaited()[0].on == ("w-1",))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(borrowed, 0.01)
    assert not borrowed.cancel()
    assert not original.done()

    original.cancel()
    await sharing.shield(borrowed)
    assert original.cancelled()
    assert borrowed.cancelled()


async def test_a_value_is_lost_with_its_owner(job: World) -> None:
    borrowed = await lend(job, sharing.put(1))
    me = job._open[0]
    await job.kill(me)
    with pytest.raises(ValueLostError, match=r"lost with its owner me-0\S*: SIGKILL") as caught:
        await borrowed
    assert (caught.value.owner, caught.value.cause) == (me.peer, "SIGKILL")


async def test_a_value_is_released_with_its_last_holder_whether_that_drops_it_or_dies(
    job: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "RELEASE_DELAY_S", 0.01)
    released = asyncio.Event()
    original = sharing.put("value")
    sharing.on_release(original, released.set)
    reference = sharing.make_reference(original)
    first = await lend(job, original, rank=0)
    second = await lend(job, original, rank=1)
    del original, first
    await settle()
    assert await second == "value"
    assert not released.is_set()

    doomed = worker(job, 1)
    await job.kill(doomed)
    job._open[0].mark_dead(doomed.peer, "SIGKILL")
    await released.wait()
    with pytest.raises(ValueLostError, match="has been freed"):
        await sharing.borrow(reference)


async def test_the_death_of_all_receivers_before_their_receipts_costs_linear_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(exchange, "RELEASE_DELAY_S", 0.01)

    async def count_lines(size: int) -> int:
        async with world(me=1, w=size) as job:
            me = await job.start("me-0")
            job.install(me)
            receivers = [await job.start(f"w-{rank}", echo=echo) for rank in range(size)]
            await RoleGroup("w").call("echo", "opens the links")
            future = sharing.put(1)
            answers = RoleGroup("w").call("echo", [future])
            await asyncio.sleep(0)  # The calls leave, but no receipt comes back yet.
            for rank, receiver in enumerate(receivers):
                job.network.kill(receiver.peer)
                job.directory.stopped(f"w-{rank}", "SIGKILL", for_good=True)

            with LineCounter("runtime/calls/references") as lines:
                for receiver in receivers:
                    me.mark_dead(receiver.peer, "SIGKILL")
            with pytest.raises(CallGroupError):
                await answers
            await until(lambda: not me.futures.is_needed)
            assert not me.futures._links_by_receiver
            return lines.count

    assert await count_lines(64) < 8.2 * await count_lines(8)


async def test_a_malformed_hand_over_ends_only_its_link(
    job: World, caplog: pytest.LogCaptureFixture
) -> None:
    group = RoleGroup("w")
    await group[0].ping()
    link = job._open[0].caller.routes.get_or_create("w-0").link
    record: Record = messages.encode(messages.HandOverRecord(1, b"no hand-over"))
    link.send(record)
    await until(lambda: caplog.text.count("is ended: malformed message") == 1)
    assert await group[1].call("echo", sharing.put(1)) == 1


# -- pickles that are no calls ------------------------------------------------------------------


class PicklesItself:
    """Keeps a pickle of its future, as an object might that is unpickled lazily."""

    def __init__(self, future: Future[Any]) -> None:
        self.future = future

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (pickle.dumps(self.future),)


async def test_outside_of_a_call_a_future_is_refused_and_its_copy_is_itself(job: World) -> None:
    future = sharing.put(1)
    assert copy.deepcopy([future])[0] is copy.copy(future) is future
    with pytest.raises(TypeError, match=r"use its result\(\)"):
        pickle.dumps(future)
    with pytest.raises(MisuseError, match=r"use its result\(\)"):
        codec.encode({"stored": future})
    with pytest.raises(MisuseError, match=r"argument 0\[1\] \(_thread.lock\)"):
        RoleGroup("w").call("echo", [future, threading.Lock()])

    smuggled = await RoleGroup("w")[0].call("echo", PicklesItself(future))
    with pytest.raises(MisuseError, match="only together with the call"):
        pickle.loads(smuggled)


async def test_a_pinned_pickle_keeps_its_value(job: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "_pinned_futures", set())
    assert await RoleGroup("w")[0].call("echo", sharing.Pinnable(sharing.put(1))) is not None
    assert not sharing._pinned_futures
    pickled = pickle.dumps(sharing.Pinnable(sharing.put(2)))
    assert await pickle.loads(pickled) == 2


def test_put_outside_of_a_job_says_where_it_works() -> None:
    with pytest.raises(MisuseError, match="needs a running job"):
        sharing.put(1)
