"""Requests in fake time: when they give up on a master, and what they let it forget."""

import asyncio
from random import Random

import pytest

from runtime.control.kv import GetKey, KvStore, PutKey
from runtime.control.locks import AcquireLock, Locks, ReleaseLock
from runtime.control.plane import ControlPlane
from runtime.control.requester import Requester, _Outage
from runtime.control.state_machine import CallId, Reply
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


class LinkToPlane:
    """Passes a requester's commands to a control plane, and loses all its cancellations."""

    def __init__(self):
        self.plane = ControlPlane({"kv": KvStore(), "locks": Locks()})
        self.requester = Requester(self.send, lambda _: None, Random(0))
        self.listed_count = 0
        self.attempts = {}

    def send(self, number, command):
        self.listed_count += len(command.open or ())
        self.attempts[number] = asyncio.get_running_loop().create_future()
        for effect in self.plane.handle(command, CallId("w-0.0", number), 0):
            if isinstance(effect, Reply):
                self.attempts[effect.call.id].set_result(["value", effect.value])
        return self.attempts[number]

    def start(self, request):
        return asyncio.create_task(self.requester.ask(request, None))


async def test_many_open_requests_are_listed_rarely_and_still_forgotten():
    link = LinkToPlane()
    answers = await asyncio.gather(*(link.start(PutKey("key")) for _ in range(3000)))
    assert [answer.version for answer in answers] == list(range(1, 3001))
    assert link.listed_count < 20 * 3000

    await link.start(PutKey("key"))
    assert len(link.plane.dump()["clients"]["w-0.0"]["outcomes"]) == 1


async def test_the_first_command_to_a_new_master_makes_up_for_lost_cancellations():
    link = LinkToPlane()
    claims = [link.start(AcquireLock("lock", str(number))) for number in range(500)]
    await claims[0]
    claims[1].cancel()
    link.requester.resend_all()
    await asyncio.sleep(1)

    for number in [0, *range(2, 500)]:
        assert await claims[number] == max(number, 1)
        await link.start(ReleaseLock("lock", str(number)))
