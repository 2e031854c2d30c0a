"""What a client does with a request whose call has failed, or whose caller has given up."""

import asyncio
from types import SimpleNamespace

import pytest

from runtime.calls.discovery.directory import PeerAddress
from runtime.errors import Closed, MisuseError, PeerLostError
from runtime.queues import messages
from runtime.queues.client import QueueClient
from runtime.wire.codec import Encoded, join_payloads, split_payloads
from tests.unit.calls.support import settle, world

pytestmark = pytest.mark.looptime

BROKEN = PeerLostError("the link broke")


class ScriptedOwner:
    """Records the calls of a client, and lets the test end them."""

    def __init__(self, endpoint):
        self.calls = []
        self.dead = set()
        self.peer = "owner-0.0"
        self.link = SimpleNamespace(delivers_after_death=False)
        self.is_dead = self.dead.__contains__
        own = SimpleNamespace(mailbox=endpoint.mailbox, spawn=endpoint.spawn, caller=self)
        self.client = QueueClient(own, "q", "method", self.find)

    async def find(self):
        return PeerAddress(self.peer, "address")

    def call(self, address, method, payload, on_end, options):
        message, _ = split_payloads(payload, messages.AnyQueueRequest)
        call = SimpleNamespace(
            id=len(self.calls),
            callee_address=address,
            link=self.link,
            message=message,
            on_end=on_end,
        )
        self.calls.append(call)
        return call

    def abandon(self, call):
        call.is_abandoned = True

    async def ask(self, message, timeout=None):
        request = self.client.ask(message, timeout=timeout)
        await settle()
        return request

    async def end_last_call(self, error=None, value=None):
        """End the last call, and return the names of the messages that follow."""
        call = self.calls[-1]
        call.on_end(call, value, error)
        await settle()
        return [type(later.message).__name__ for later in self.calls[call.id + 1 :]]


@pytest.fixture
async def owner():
    async with world(user=1) as job:
        yield ScriptedOwner(await job.start("user-0"))


def make_get():
    return messages.GetItems(1, 1, None, lease=False)


@pytest.mark.parametrize("is_unix", [False, True])
async def test_a_get_is_repeated_unless_a_unix_socket_breaks_three_times(owner, is_unix):
    owner.link.delivers_after_death = is_unix
    request = await owner.ask(make_get())
    for _ in range(2):
        assert await owner.end_last_call(BROKEN) == ["GiveBack", "GetItems"]
    await owner.end_last_call(BROKEN)
    assert request.future.done() == is_unix
    assert request.future.cancel() or request.future.exception() is BROKEN


async def test_a_put_to_a_living_owner_is_repeated_only_if_it_has_not_left(owner):
    request = await owner.ask(messages.PutItems())
    owner.calls[-1].link = None
    assert await owner.end_last_call(BROKEN) == ["PutItems"]
    assert await owner.end_last_call(BROKEN) == []
    assert request.future.exception() is BROKEN


async def test_a_put_follows_each_new_owner_with_the_rest_of_its_time(owner):
    owner.link.delivers_after_death = True
    await owner.ask(messages.PutItems(), timeout=10)
    for number in range(1, 5):
        owner.dead.add(owner.peer)
        assert await owner.end_last_call(BROKEN) == []
        owner.peer = f"owner-0.{number}"
        await asyncio.sleep(1)
        assert owner.calls[-1].callee_address.peer == owner.peer
        assert owner.calls[-1].message.timeout == pytest.approx(11 - number, abs=0.2)


async def test_a_refused_get_gives_its_items_back_until_the_owner_has_heard_or_died(owner):
    request = await owner.ask(make_get())
    assert await owner.end_last_call(MisuseError("too large")) == ["GiveBack"]
    assert isinstance(request.future.exception(), MisuseError)
    assert await owner.end_last_call(BROKEN) == ["GiveBack"]
    owner.dead.add(owner.peer)
    assert await owner.end_last_call(BROKEN) == []


async def test_a_cancelled_get_is_abandoned_and_no_longer_counts_as_a_wait(owner):
    request = await owner.ask(make_get())
    assert len(owner.client.list_awaited(request)) == 1
    request.future.cancel()
    await settle()
    assert owner.calls[0].is_abandoned
    assert owner.calls[1].message == messages.GiveBack(0)
    assert owner.client.list_awaited(request) == owner.client.list_awaited(None) == []


async def test_a_request_that_is_cancelled_between_two_owners_is_not_sent_again(owner):
    request = await owner.ask(messages.PutItems())
    owner.dead.add(owner.peer)
    await owner.end_last_call(BROKEN)
    request.future.cancel()
    owner.peer = "owner-0.1"
    await asyncio.sleep(1)
    assert len(owner.calls) == 1


async def test_a_get_waits_until_the_items_of_a_cancelled_one_are_back(owner):
    request = await owner.ask(make_get())
    result = messages.GetResult([messages.GroupHeader(0, 1, None)], None)
    answer = join_payloads(result, [Encoded(b"item", [])])
    assert await owner.end_last_call(value=answer) == ["ConfirmDelivery"]
    assert request.future.cancel()
    await owner.ask(make_get())
    assert await owner.end_last_call() == ["ReturnItems"]
    assert await owner.end_last_call(BROKEN) == ["ReturnItems"]
    assert owner.calls[-1].message.call_id == owner.calls[-2].message.call_id == 0
    assert await owner.end_last_call(value=join_payloads(None)) == ["GetItems"]


async def test_a_call_that_cannot_begin_fails_its_request(owner):
    def refuse(*_):
        raise Closed("the job has ended")

    owner.call = refuse
    request = await owner.ask(make_get())
    assert isinstance(request.future.exception(), Closed)
