"""Test that a thread waits for a slow callee, and that others do not. Time is real here."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from runtime.calls.calling import backpressure
from runtime.calls.calling.routes import SEND_WINDOW_BYTES as WINDOW_BYTES
from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import CALL_OVERHEAD_BYTES
from runtime.errors import Timeout
from runtime.wire import codec
from tests.support.endpoints import send_cast
from tests.unit.calls.support import Handlers, echo, until, world

MIB = 1024**2


class Receiver:
    """A plain handler that does one call each time it is let."""

    def __init__(self) -> None:
        self.turns = threading.Semaphore(0)
        self.seen: list[int] = []

    def take(self, number: int, data: bytes) -> None:
        assert self.turns.acquire(timeout=10)
        self.seen.append(number)


def send(endpoint: Endpoint, count: int, size: int, sent: list[int]) -> None:
    """On a thread: what a cast of a group does."""
    for number in range(count):
        endpoint.wait_for_window(["b-0"], size, 10)
        endpoint.mailbox.post(send_cast, endpoint, "b-0", "take", (number, bytes(size)))
        sent.append(number)


@pytest.mark.parametrize("size", [16_000, MIB])
async def test_a_quick_thread_waits_for_a_slow_receiver_and_nothing_is_lost(size: int) -> None:
    count = 40 * MIB // size
    async with world(a=1, b=1) as job:
        receiver = Receiver()
        a = await job.start("a-0")
        _ = await job.start("b-0", take=receiver.take, echo=echo)
        await a.call("b-0", "echo", (1,))
        sent: list[int] = []
        work = asyncio.get_running_loop().run_in_executor(None, send, a, count, size, sent)
        window = a.caller.routes._routes["b-0"]
        await until(window.is_full)
        stuck = -1
        while len(sent) != stuck:
            stuck = len(sent)
            await asyncio.sleep(0.1)
        assert stuck < count, "it goes on and on"
        ahead = backpressure.MAX_MAILBOX_BYTES + 2 * (size + CALL_OVERHEAD_BYTES)
        assert window.bytes_in_flight + window.bytes_waiting <= WINDOW_BYTES + ahead
        for _ in range(count):
            receiver.turns.release()
        await work
        await until(lambda: len(receiver.seen) == count)
        assert receiver.seen == list(range(count))
        await until(lambda: not window.bytes_in_flight)


@pytest.mark.parametrize("size", [WINDOW_BYTES - 2 * CALL_OVERHEAD_BYTES, WINDOW_BYTES + MIB])
async def test_a_large_call_reaches_small_ones_that_wait_for_it(size: int) -> None:
    handlers = Handlers()

    async def load(weights: bytes) -> None:
        handlers.gate.set()

    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        await job.start("b-0", generate=handlers.wait, load=load)
        generating = asyncio.ensure_future(a.call("b-0", "generate", ("prompt",)))
        await until(lambda: handlers.events)
        await asyncio.to_thread(a.wait_for_window, ["b-0"], size, 10)
        async with asyncio.timeout(10):
            await a.call("b-0", "load", (bytes(size),))
            assert await generating == "prompt"


async def test_waiting_for_room_ends_with_its_time_and_says_for_whom() -> None:
    async with world(a=1, b=1) as job:
        receiver = Receiver()
        a = await job.start("a-0")
        _ = await job.start("b-0", take=receiver.take)
        for number in range(20):
            a.caller.call("b-0", "take", codec.encode_arguments((number, bytes(MIB))), nobody)
        with pytest.raises(Timeout, match=r"within 0\.2 s: no room for 5 bytes: b-0 behind"):
            await asyncio.to_thread(a.wait_for_window, ["b-0"], 5, 0.2)
        for _ in range(20):
            receiver.turns.release()
        await asyncio.to_thread(a.wait_for_window, ["b-0"], 5, 10)


async def test_a_thread_that_waits_goes_on_when_its_callee_dies() -> None:
    async with world(a=1, b=1) as job:
        receiver = Receiver()
        a = await job.start("a-0")
        b = await job.start("b-0", take=receiver.take)
        for number in range(20):
            a.caller.call("b-0", "take", codec.encode_arguments((number, bytes(MIB))), nobody)
        waiting = asyncio.get_running_loop().run_in_executor(
            None, a.wait_for_window, ["b-0"], MIB, 10
        )
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await job.kill(b)
        await job.start("b-0", take=receiver.take)
        receiver.turns.release(100)
        async with asyncio.timeout(5):
            await waiting


async def test_handlers_and_threads_with_a_loop_of_their_own_never_wait() -> None:
    async with world(a=1, b=1) as job:
        receiver = Receiver()
        a = await job.start("a-0")
        _ = await job.start("b-0", take=receiver.take)
        for number in range(20):
            a.caller.call("b-0", "take", codec.encode_arguments((number, bytes(MIB))), nobody)

        def plain() -> str:
            a.wait_for_window(["b-0"], MIB, 10)
            return "went on"

        async def in_a_loop() -> None:
            a.wait_for_window(["b-0"], MIB, 10)

        a.export("plain", plain)
        async with asyncio.timeout(5):
            assert await a.call("a-0", "plain") == "went on"
            await asyncio.to_thread(asyncio.run, in_a_loop())
            a.wait_for_window(["b-0"], MIB, 10)
        receiver.turns.release(20)


def nobody(call: Any, value: Any, error: Exception | None) -> None:
    """Waits for the answer."""
