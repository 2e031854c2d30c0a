"""What a program leaves undone or unread gets one warning at its end."""

import asyncio

import pytest

from runtime.calls import context, unread
from runtime.calls.dropped import warn_of_dropped_work
from runtime.calls.group import RoleGroup
from tests.support.endpoints import send_cast
from tests.unit.calls.support import Handlers, world

pytestmark = pytest.mark.looptime


@pytest.fixture(autouse=True)
def forget_earlier_tests():
    unread.report_at_end()


async def time_the_warning(endpoint, **options):
    clock = asyncio.get_running_loop().time
    began = clock()
    await warn_of_dropped_work(endpoint, **options)
    return round(clock() - began)


async def test_open_calls_get_a_second_and_then_one_warning(job, caplog):
    calls = [RoleGroup("w").call_any("hang") for _ in range(20)]
    calls[0].cancel()
    assert await time_the_warning(context.get_current().endpoint) == 1
    (warning,) = caplog.messages
    assert warning.startswith("dropped 19 of the calls of w.hang(): wait for their results")


async def test_open_calls_to_a_whole_role_get_no_further_warnings(job, caplog):
    calls = [RoleGroup("w").call("hang") for _ in range(2)]
    endpoint = context.get_current().endpoint
    await warn_of_dropped_work(endpoint)
    endpoint.caller.close()
    await asyncio.sleep(1)
    assert all(call.done() for call in calls)
    unread.report_at_end()
    (warning,) = caplog.messages
    assert warning.startswith("dropped 6 of the calls of w.hang()")


async def test_a_call_that_somebody_waits_for_neither_delays_nor_warns(job, caplog):
    waiting = asyncio.ensure_future(RoleGroup("w")[0].call("hang"))
    await asyncio.sleep(1)
    assert await time_the_warning(context.get_current().endpoint) == 0
    assert not caplog.text
    waiting.cancel()


@pytest.mark.parametrize(("is_stopped", "count"), [(False, 5), (True, 4)])
async def test_accepted_casts_get_one_warning_on_each_side(caplog, is_stopped, count):
    async with world(a=1, b=1) as job:
        sender = await job.start("a-0")
        receiver = await job.start("b-0")
        receiver.export("wait", Handlers().wait, concurrency=1)
        for _ in range(5):
            send_cast(sender, "b-0", "wait", ("cast",))
        await asyncio.sleep(1)
        await warn_of_dropped_work(receiver, is_stopped=is_stopped)
        await job.kill(receiver, for_good=True)
        await asyncio.sleep(10)
    at_receiver, at_sender = [text for text in caplog.messages if not text.endswith("failed")]
    assert at_receiver.startswith(f"dropped {count} of the one-way calls of wait()")
    assert at_sender.startswith("one-way call b-0.wait() was not delivered 4 times")


async def test_the_first_errors_of_futures_that_still_exist_are_shown_once(job, caplog):
    futures = [RoleGroup("w")[1].call("odd_fails") for _ in range(6)]
    await asyncio.sleep(1)
    futures[0].exception()
    unread.report_at_end()
    del futures
    assert caplog.text.count("is an error that was never retrieved") == 3
    assert caplog.messages[3:] == ["2 more errors were never retrieved"]
