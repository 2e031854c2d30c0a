"""Test that a call after a broadcast waits for that and nothing else, in random histories."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
from typing import Any

import pytest

from runtime.calls.calling.caller import CallFuture
from runtime.calls.calling.routes import SEND_WINDOW_BYTES as WINDOW_BYTES
from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import CallOptions
from runtime.errors import PeerLostError, RuntimeFault
from runtime.wire import codec
from tests.sim.network import NetworkSettings
from tests.support.endpoints import send_cast
from tests.unit.calls.support import World, echo, settle, world

# By default the loop idles for 42 turns before each step of its clock, and here are many steps.
pytestmark = pytest.mark.looptime(noop_cycles=0)

RUNS = int(os.environ.get("RUNTIME_TEST_BROADCASTS", "40"))
LARGE = WINDOW_BYTES * 5 // 8


def broadcast(endpoint: Endpoint, *args: Any, timeout: float | None = None) -> CallFuture:
    """Of `load` to b-0."""
    future = CallFuture(loop=asyncio.get_running_loop())
    future.caller = endpoint.caller
    parcel = codec.encode_arguments(args)
    options = CallOptions(timeout, is_broadcast=True)
    future.call = endpoint.caller.call("b-0", "load", parcel, future.on_answer, options)
    return future


def cut(job: World, *ends: Endpoint) -> None:
    """For a moment."""
    job.network.part([ends[0].peer], [ends[1].peer])
    job.network.heal()


@pytest.mark.parametrize("way", ["call", "cast"])
async def test_what_the_broadcast_itself_waits_for_does_not_wait(way: str) -> None:
    async with world(a=1, b=1) as job:
        go = asyncio.Event()
        ready = asyncio.Event()

        async def load() -> str:
            await go.wait()
            await b.call("a-0", "confirm")
            await ready.wait()
            return "loaded"

        async def confirm() -> None:
            if way == "call":
                await a.call("b-0", "note")
            else:
                send_cast(a, "b-0", "note")

        async def note() -> None:
            ready.set()

        a = await job.start("a-0", confirm=confirm)
        b = await job.start("b-0", load=load, note=note)
        await a.call("b-0", "note")
        ready.clear()
        call = broadcast(a)
        await settle()
        go.set()
        assert await call == "loaded"


async def test_a_broadcast_that_is_lost_again_and_again_holds_up_nobody() -> None:
    async with world(NetworkSettings(delay_s=(0.05, 0.05)), a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", load=echo, echo=echo)
        await a.call("b-0", "echo", (1,))
        call = broadcast(a, 1)
        while not call.done():
            cut(job, a, b)
            await asyncio.sleep(0.06)  # sent again, and not there yet
        assert isinstance(call.exception(), PeerLostError)
        assert await a.call("b-0", "echo", (2,)) == 2


async def test_who_waits_for_room_goes_on_when_all_before_was_given_up() -> None:
    async def load(_: int) -> None:
        await asyncio.sleep(3600)

    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        await job.start("b-0", load=load, echo=echo)
        await a.call("b-0", "echo", (1,))
        first = broadcast(a, 1)
        later = [a.call("b-0", "echo", (bytes(LARGE),)) for _ in range(2)]
        await settle()
        waits = asyncio.create_task(asyncio.to_thread(a.wait_for_window, ["b-0"], LARGE))
        await settle()
        for call in (*later, first):
            call.cancel()
        await waits


@pytest.mark.parametrize("cuts", [False, True])
async def test_whatever_happens_every_call_ends_in_order_and_nothing_stays(cuts: bool) -> None:
    for seed in range(RUNS):
        found = await _random_run(random.Random(seed), cuts)
        assert found == [], f"seed {seed}"


async def _random_run(chance: random.Random, cuts: bool) -> list[str]:
    """What is wrong at its end."""
    network = NetworkSettings(delay_s=(0.0, 0.004), connect_s=0.1)
    async with world(network, a=1, b=1) as job:
        started: list[int] = []

        async def load(_: bytes) -> None:
            await asyncio.sleep(chance.random() * 0.02)

        async def take(number: int, _: bytes = b"") -> None:
            started.append(number)
            await asyncio.sleep(chance.random() * 0.003)

        a = await job.start("a-0")
        b = await job.start("b-0", load=load, take=take)
        await a.call("b-0", "take", (-1,))
        calls: list[asyncio.Future[Any]] = []
        for number in range(25):
            match chance.choices(["broadcast", "call", "cut", "cancel"], [5, 11, 2, 1])[0]:
                case "broadcast":
                    limit = chance.choice([None, None, 0.01, 0.05])
                    calls.append(broadcast(a, bytes(chance.choice([0, LARGE])), timeout=limit))
                case "call":
                    data = bytes(chance.choice([0, 0, 0, LARGE]))
                    calls.append(a.call("b-0", "take", (number, data)))
                case "cut" if cuts:
                    cut(job, a, b)
                case "cancel" if calls:
                    chance.choice(calls).cancel()
            if chance.random() < 0.4:
                await asyncio.sleep(chance.random() * 0.01)
        _, pending = await asyncio.wait(calls, timeout=30) if calls else (None, None)
        wrong = [f"{len(pending)} calls have no answer"] if pending else []
        for call in calls:
            if call.done() and not call.cancelled():
                assert isinstance(call.exception(), RuntimeFault | None)
        try:
            async with asyncio.timeout(30):
                for _ in range(3):  # the last cut may not have been noticed yet
                    with contextlib.suppress(PeerLostError):
                        await a.call("b-0", "take", (99,))
                await asyncio.sleep(1)
        except TimeoutError:
            wrong.append("a new call has no answer")
        window = a.caller.routes._routes["b-0"]
        wrong += [str(window)] if window.bytes_waiting or window.bytes_in_flight else []
        return wrong + ([f"started {started}"] if started != sorted(started) else [])
