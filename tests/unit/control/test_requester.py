"""A request gives up on a master that stays out of reach, in fake time."""

import asyncio
from random import Random

import pytest

from runtime.control.kv import GetKey
from runtime.control.requester import Requester, _Outage
from runtime.errors import PeerLostError

pytestmark = pytest.mark.looptime

TIMEOUT_S = 10


async def measure_time_to_give_up(attempt_lengths_s):
    """Fail the first attempts after these times, and the later ones at once."""
    loop = asyncio.get_running_loop()
    lengths_s = iter(attempt_lengths_s)

    async def fail():
        await asyncio.sleep(next(lengths_s, 0))
        raise PeerLostError("refused")

    requester = Requester(lambda *_: loop.create_task(fail()), lambda _: None, Random(0), TIMEOUT_S)
    started_at = loop.time()
    with pytest.raises(PeerLostError, match="the master cannot be reached"):
        await requester.ask(GetKey("key"), None)
    return loop.time() - started_at


async def test_slow_dials_count_towards_the_timeout():
    assert await measure_time_to_give_up([0, 6, 6, 6]) == pytest.approx(12, abs=1)


async def test_a_long_wait_at_the_master_begins_a_new_outage():
    assert await measure_time_to_give_up([0, 8, 100]) == pytest.approx(108 + TIMEOUT_S, abs=1)


@pytest.mark.parametrize("pause_s", [20, 3600])
def test_a_pause_does_not_use_up_the_timeout(pause_s):
    outage = _Outage(master_change_count=0, now=100)
    assert outage.add_failure(102) == 2
    assert outage.add_failure(102 + pause_s) == 3
