"""Which calls and casts a program's end waits for, and which of them it owes."""

import asyncio
import concurrent.futures
import threading

import pytest

from runtime.base import waits
from runtime.calls.group import RoleGroup
from runtime.calls.outstanding import OpenWork
from runtime.errors import Closed, PeerLostError, Timeout
from tests.support.endpoints import send_cast
from tests.unit.calls.support import Handlers, world

pytestmark = pytest.mark.looptime


@pytest.fixture
async def pair():
    """Return the endpoints of this program and of `b-0`, whose `wait` runs one call at a time."""
    async with world(a=2, b=2) as job:
        job.handlers = Handlers()
        job.caller = await job.start("a-0")
        job.install(job.caller)
        job.callee = await job.start("b-0", hang=job.handlers.hang, save=Handlers().hang)
        job.callee.export("wait", job.handlers.wait, concurrency=1)
        yield job


async def list_left(work):
    await work.list_outstanding()
    await asyncio.sleep(1)
    return {each.what: (each.amount, each.is_owed) for each in await work.list_outstanding()}


async def test_open_calls_are_owed_unless_they_are_cancelled(pair):
    calls = [RoleGroup("b")[0].call("hang") for _ in range(20)]
    calls[0].cancel()
    work = OpenWork(pair.caller)
    assert await list_left(work) == {"calls of b.hang()": (19, True)}
    await work.close("it is over")
    with pytest.raises(PeerLostError, match="it is over"):
        await calls[1]


async def test_a_timeout_frees_its_call_and_its_batch_but_no_other_call(pair):
    worker = RoleGroup("b")[0]
    batch = [worker.call("hang") for _ in range(3)]
    worker.call("save")
    await asyncio.sleep(1)
    with pytest.raises(Timeout):
        await asyncio.to_thread(batch[0].result, 0)
    await asyncio.sleep(1)
    worker.call("hang")
    assert await list_left(OpenWork(pair.caller)) == {
        "calls of b.hang() whose Timeout the program has caught": (1, False),
        "calls of b.hang() that were pending when another one timed out": (2, False),
        "calls of b.hang()": (1, True),
        "calls of b.save()": (1, True),
    }


@pytest.mark.parametrize(("timeout", "is_owed"), [(0, True), (0.001, False)])
async def test_a_standard_wait_gives_a_call_up_unless_it_only_looks(pair, timeout, is_owed):
    call = RoleGroup("b")[0].call("hang")
    await asyncio.to_thread(concurrent.futures.wait, [call], timeout)
    assert list((await list_left(OpenWork(pair.caller))).values()) == [(1, is_owed)]


@pytest.mark.may_block
async def test_only_the_call_that_a_daemon_thread_waits_for_is_left_out(pair):
    awaited, _ = (RoleGroup("b")[0].call("hang") for _ in range(2))
    thread = threading.Thread(target=concurrent.futures.wait, args=[[awaited]], daemon=True)
    thread.start()
    while not waits.list_awaited_futures():
        thread.join(0.001)
    assert await list_left(OpenWork(pair.caller)) == {"calls of b.hang()": (1, True)}
    awaited.cancel()
    thread.join()


async def test_calls_made_ahead_are_cancelled_and_those_of_ray_are_left_alone(pair):
    worker = RoleGroup("b")[0]
    options = worker._options
    worker._options = options._replace(is_ahead=True)
    ahead = worker.call("hang", "ahead")
    worker._options = options._replace(fails_program_at_exit=False)
    worker.call("hang", "ray")
    await asyncio.sleep(1)
    assert await list_left(OpenWork(pair.caller)) == {}
    assert isinstance(ahead.exception(), Closed)
    assert pair.handlers.events == ["start ahead", "start ray", "cancelled ahead"]


async def test_casts_are_owed_until_they_begin_and_followed_until_they_end(pair):
    for _ in range(5):
        send_cast(pair.caller, "b-0", "wait", ("cast",))
    await asyncio.sleep(1)
    sent, arrived = OpenWork(pair.caller), OpenWork(pair.callee)
    assert await list_left(sent) == {
        "casts of b.wait()": (4, True),
        "casts of b.wait() that still run": (1, False),
    }
    assert await list_left(arrived) == {
        "casts of wait() that run here": (1, False),
        "casts of wait() that are queued here": (4, True),
    }
    pair.handlers.gate.set()
    assert await list_left(sent) == await list_left(arrived) == {}


async def test_a_cast_from_another_thread_is_followed_into_a_callee_that_starts_late(pair):
    pair.caller.mailbox.post(send_cast, pair.caller, "b-1", "hang")
    work = OpenWork(pair.caller)
    assert (await list_left(work))["casts of b.hang()"] == (1, True)
    late = await pair.start("b-1", hang=Handlers().hang)
    assert await list_left(work) == {"casts of b.hang() that still run": (1, False)}
    await pair.kill(late)
    assert await list_left(work) == {}


async def test_a_call_advances_with_the_calls_of_others_that_are_queued_before_it(pair):
    other = await pair.start("a-1")
    earlier = [other.call("b-0", "wait", ["other"]) for _ in range(4)]
    await asyncio.sleep(1)
    RoleGroup("b")[0].call("wait", "mine")
    work = OpenWork(pair.caller)
    seen = []
    for call in earlier:
        await list_left(work)
        seen += [each.progress for each in await work.list_outstanding()]
        call.cancel()
    assert seen == [(0, 3), (0, 2), (0, 1), (0, 0)]
