"""Test that a call ends once and never runs twice, despite deaths, lost links and cancels."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from functools import partial
from typing import Any

import numpy as np
import pytest

from runtime.calls.calling.caller import CallFuture
from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import CallOptions, OutgoingCall
from runtime.errors import MisuseError, PeerLostError, RemoteError, Timeout
from runtime.transport.base import TrafficClass
from runtime.wire import codec
from runtime.wire.frames import FrameLimits, check_record
from tests.sim import network
from tests.sim.network import NetworkSettings
from tests.support.endpoints import count_calls, send_cast
from tests.support.work_counters import LineCounter
from tests.unit.calls.support import Handlers, InlineRunner, World, echo, settle, world

pytestmark = pytest.mark.looptime(noop_cycles=0)


def idempotent(
    endpoint: Endpoint, target: str, method: str, *args: Any, retry: int = 1
) -> CallFuture:
    options = CallOptions(retry=retry, idempotent=True)
    return endpoint.caller.call_async(target, method, codec.encode_arguments(args), options)


def cut(job: World, *ends: Endpoint) -> None:
    """Break every link between them; they can connect again at once."""
    job.network.part([ends[0].peer], [end.peer for end in ends[1:]])
    job.network.heal()


async def test_a_call_whose_connection_ends_fails_and_its_handler_is_cancelled() -> None:
    async with world(a=1, b=1) as job:
        handlers = Handlers()
        a = await job.start("a-0")
        b = await job.start("b-0", hang=handlers.hang, echo=echo)
        call = a.call("b-0", "hang")
        await settle()
        cut(job, a, b)
        with pytest.raises(PeerLostError, match="connection lost") as caught:
            await call
        assert caught.value.cause == "connection lost"
        assert await a.call("b-0", "echo", (1,)) == 1
        assert handlers.events == ["start hang", "cancelled hang"]


async def test_what_had_not_been_sent_when_its_connection_ended_goes_by_the_next() -> None:
    async with world(a=1, b=1) as job:
        handlers = Handlers()
        a = await job.start("a-0")
        b = await job.start("b-0", hang=handlers.hang, echo=echo)
        await a.call("b-0", "echo", (1,))
        first = [a.call("b-0", "hang", (bytes(16 * 1024**2),)) for _ in range(2)]
        later = a.call("b-0", "echo", (2,))
        cut(job, a, b)
        assert await later == 2
        assert isinstance(first[0].exception(), PeerLostError)
        assert not first[1].done()
        first[1].cancel()


async def test_an_idempotent_call_goes_to_the_next_start_of_its_callee() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", hang=Handlers().hang)
        again = idempotent(a, "b-0", "hang")
        once = a.call("b-0", "hang")
        await settle()
        await job.kill(b)
        with pytest.raises(PeerLostError, match="SIGKILL"):
            await once

        async def hang(name: str = "") -> str:
            return "answered"

        await job.start("b-0", hang=hang)
        assert await again == "answered"


async def test_an_idempotent_call_is_made_again_as_often_as_was_said() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", hang=Handlers().hang)
        call = idempotent(a, "b-0", "hang", retry=2)
        for _ in range(2):
            await asyncio.sleep(1)
            await job.kill(b)
            b = await job.start("b-0", hang=Handlers().hang)
        await asyncio.sleep(1)
        assert not call.done()
        await job.kill(b)
        with pytest.raises(PeerLostError):
            await call


async def test_an_idempotent_call_to_an_actor_that_is_gone_for_good_fails() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", hang=Handlers().hang)
        call = idempotent(a, "b-0", "hang", retry=5)
        await settle()
        await job.kill(b, "exit 1", for_good=True)
        with pytest.raises(PeerLostError, match="exit 1"):
            await call


async def test_one_way_calls_are_never_sent_again() -> None:
    seen: list[int] = []

    async def note(value: int) -> None:
        seen.append(value)

    async with world(NetworkSettings(delay_s=(0.1, 0.1)), a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", note=note, echo=echo)
        await a.call("b-0", "echo", (0,))
        send_cast(a, "b-0", "note", (1,))
        await asyncio.sleep(0.05)
        cut(job, a, b)
        await asyncio.sleep(0.05)
        assert await a.call("b-0", "echo", (2,)) == 2
        send_cast(a, "b-0", "note", (3,))
        await a.call("b-0", "echo", (4,))
        assert seen == [3]


async def test_agents_are_spoken_to_on_the_control_lane() -> None:
    async with world(a=1) as job:
        a = await job.start("a-0")
        agent = Endpoint(job.network.transport("@agent-0.00000001"))
        agent.export("echo", echo)
        async with agent:
            assert await a.call(agent.address, "echo", (1,)) == 1
            a.export("told", echo)
            assert await agent.call(a.address, "told", (2,)) == 2
            for endpoint in (a, agent):
                links = endpoint._transport.links  # type: ignore[attr-defined]
                traffic_classes = {link.traffic_class for link in links}
                assert traffic_classes == {TrafficClass.CONTROL}


# by seeds


class Callee:
    """Counts how often each call runs."""

    def __init__(self) -> None:
        self.ran: Counter[int] = Counter()
        self.starts: list[int] = []

    async def work(self, number: int, nap: float) -> int:
        self._note(number)
        if nap:
            await asyncio.sleep(nap)
        return number

    def plain(self, number: int, nap: float) -> int:
        self._note(number)
        return number

    async def fails(self, number: int, nap: float) -> int:
        self._note(number)
        raise KeyError(number)

    def _note(self, number: int) -> None:
        self.ran[number] += 1
        self.starts.append(number)


async def storm(job: World, dice: random.Random, a: Endpoint, b: Endpoint) -> None:
    """Cut and part the network, for at most a second at a time."""
    for _ in range(dice.randrange(1, 8)):
        await asyncio.sleep(dice.uniform(0, 1.5))
        job.network.part([a.peer], [b.peer])
        await asyncio.sleep(dice.choice([0, 0, dice.uniform(0, 1)]))
        job.network.heal()


@pytest.mark.parametrize("seed", range(60))
async def test_whatever_the_network_does_no_call_runs_twice_and_each_ends_once(seed: int) -> None:
    dice = random.Random(seed)
    settings = NetworkSettings(delay_s=(0.0, dice.choice([0.0, 0.05, 0.3])), notice_s=0.01)
    async with world(settings, a=1, b=1) as job:
        callee = Callee()
        a = await job.start("a-0")
        b = await job.start(
            "b-0",
            runner=InlineRunner(),
            work=callee.work,
            plain=callee.plain,
            fails=callee.fails,
        )
        calls: dict[int, asyncio.Future[Any]] = {}
        weather = asyncio.get_running_loop().create_task(storm(job, dice, a, b))
        for number in range(dice.randrange(1, 80)):
            method = dice.choice(["work", "work", "plain", "fails"])
            nap = dice.choice([0, 0, dice.uniform(0, 3)])
            calls[number] = a.call("b-0", method, (number, nap), timeout=dice.choice([None, 2.5]))
            if dice.random() < 0.1:
                calls[dice.randrange(number + 1)].cancel()
            if dice.random() < 0.3:
                await asyncio.sleep(dice.uniform(0, 0.4))
        await weather
        await asyncio.wait(calls.values(), timeout=60)
        twice = {number: times for number, times in callee.ran.items() if times > 1}
        assert not twice, f"seed {seed}: these ran twice: {twice}"
        for number, call in calls.items():
            assert call.done(), f"seed {seed}: {number} has not ended"
            if call.cancelled():
                continue
            error = call.exception()
            expected = (Timeout, RemoteError, PeerLostError)
            assert error is None or isinstance(error, expected), f"seed {seed}: {error!r}"
            if error is None or isinstance(error, RemoteError):
                assert callee.ran[number] == 1, f"seed {seed}: {number} was answered unheard"
            assert error is not None or call.result() == number, f"seed {seed}"
        await asyncio.sleep(5)
        assert count_calls(a).outstanding == count_calls(b).running == 0, f"seed {seed}"
        assert a.caller._calls == {}, f"seed {seed}: something is kept"
        for route in a.caller.routes._routes.values():  # One that has lost its link is dropped.
            assert route.bytes_in_flight == route.bytes_waiting == 0, f"seed {seed}"


async def test_a_call_that_no_peer_accepts_fails_alone_when_it_had_to_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = FrameLimits(record_buffers=1000)
    monkeypatch.setattr(network, "check_record", partial(check_record, limits=limits))
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        too_many = [np.zeros(3000, np.uint8) for _ in range(1001)]
        bad = a.call("b-0", "echo", (too_many,))
        good = a.call("b-0", "echo", (1,))
        with pytest.raises(MisuseError, match="method name"):
            a.call("b-0", "x" * 600)
        await job.start("b-0", echo=echo)
        assert await good == 1
        with pytest.raises(MisuseError, match="too large"):
            await bad
        call: OutgoingCall = good.call  # type: ignore[attr-defined]
        assert call.payload is None, "what was answered holds on to nothing"


@pytest.mark.parametrize("is_announced", [True, False])
async def test_the_death_of_all_callees_costs_linear_work(is_announced):
    """The caller hears of each death from the job, or else by the end of its link."""

    async def count_lines(size):
        async with world(me=1, w=size) as job:
            me = await job.start("me-0")
            hang = Handlers().hang
            callees = [await job.start(f"w-{rank}", hang=hang, echo=echo) for rank in range(size)]
            calls = [me.call(f"w-{rank}", "hang") for rank in range(size)]
            await asyncio.gather(*(me.call(f"w-{rank}", "echo", (1,)) for rank in range(size)))
            routes = me.caller.routes.list_all()
            assert [len(route.sent_calls) for route in routes] == [1] * size
            with LineCounter() as lines:
                for callee, route in zip(callees, routes, strict=True):
                    if is_announced:
                        me.mark_dead(callee.peer, "SIGKILL")
                    else:
                        me.on_link_lost(route.link, "connection lost")
                errors = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(error, PeerLostError) for error in errors)
            assert not me.caller.routes._open_routes_by_peer
            return lines.count

    assert await count_lines(128) < 8.2 * await count_lines(16)
