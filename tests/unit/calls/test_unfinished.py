"""A program waits for its open calls before it ends their workers."""

import pytest

from runtime.calls.unfinished import finish_calls
from runtime.errors import PeerLostError
from tests.unit.calls.support import Handlers, world


@pytest.mark.looptime
async def test_a_long_wait_is_announced_and_a_late_call_fails(caplog):
    async with world(a=1, b=1) as job:
        caller = await job.start("a-0")
        await job.start("b-0", hang=Handlers().hang)
        call = caller.call("b-0", "hang")

        late_calls = await finish_calls(caller, ["b"], timeout_s=4, cause="the program has ended")

        assert len(late_calls) == 1
        assert caplog.messages == ["waiting for b-0.hang() to finish, for at most 4 s"]
        with pytest.raises(PeerLostError, match="the program has ended"):
            await call
