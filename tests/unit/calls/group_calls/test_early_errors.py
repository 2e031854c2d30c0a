"""The log of a rank's error while a group's call waits for the other ranks."""

import asyncio

import pytest

from runtime.calls.group import RoleGroup
from runtime.calls.group_calls import early_errors
from runtime.errors import CallGroupError
from tests.unit.calls.support import until, world

DELAY_S = 0.05


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("case", ["elastic", "simple", "answered"])
async def test_only_an_elastic_role_that_goes_on_waiting_logs_and_only_once(
    case, is_batch, monkeypatch, caplog
):
    # A call that is answered at once gets a delay that even a busy machine does not exceed.
    delay_s = 0.5 if case == "answered" else DELAY_S
    monkeypatch.setattr(early_errors, "_LOG_DELAY_S", delay_s)
    may_answer = asyncio.Event()

    async def wait(items):
        await may_answer.wait()
        return items

    async def fail(items):
        raise MemoryError("out of memory")

    async with world(me=1, w=3) as job:
        job.install(await job.start("me-0"))
        for rank, handler in enumerate([wait, fail, fail]):
            await job.start(f"w-{rank}", train=handler)
        if case != "simple":
            job.directory.elastic.add("w")

        group = RoleGroup("w")
        call = group.call_batch("train", 3, [7, 8, 9]) if is_batch else group.call("train", [7])
        if case == "elastic":
            await until(lambda: caplog.messages)
        if case != "answered":
            await asyncio.sleep(2 * delay_s)
            assert not call.done()
        may_answer.set()
        with pytest.raises(CallGroupError) as raised:
            await call
        assert raised.value.partial == {0: [7]}
        await asyncio.sleep(1.2 * delay_s)

    assert len(caplog.messages) == (case == "elastic")
    assert ("MemoryError: out of memory" in caplog.text) == (case == "elastic")
