"""A process that ends waits for its casts to arrive, but not for their handlers or for ever."""

import asyncio

import pytest

from runtime.calls.last_casts import wait_for_last_casts
from runtime.wire import codec
from tests.support.endpoints import send_cast
from tests.unit.calls.support import Handlers, world

pytestmark = pytest.mark.looptime


async def test_a_cast_from_another_thread_is_awaited_until_its_callee_has_started(caplog):
    async with world(a=1, b=1) as job:
        handlers = Handlers()
        sender = await job.start("a-0")
        arguments = codec.encode_arguments(("cast",), None)
        sender.mailbox.post(sender.caller.cast, "b-0", "wait", arguments)
        waiting = asyncio.create_task(wait_for_last_casts(sender))
        await asyncio.sleep(1)
        assert not waiting.done()

        await job.start("b-0", wait=handlers.wait)
        await waiting
        assert handlers.events == ["start cast"]
        assert not caplog.text


async def test_a_callee_that_takes_nothing_is_named(caplog):
    async with world(a=1, b=2) as job:
        sender = await job.start("a-0")
        await job.start("b-0", wait=Handlers().wait)
        send_cast(sender, "b-0", "wait", ("cast",))
        send_cast(sender, "b-1", "wait", ("cast",))
        await wait_for_last_casts(sender)
        assert caplog.messages == [
            "the last one-way calls to b-1 may be lost: it has taken nothing for 5 s"
        ]
