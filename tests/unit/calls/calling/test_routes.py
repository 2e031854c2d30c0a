"""Test the send window: calls beyond it wait at the caller, and go on when it opens."""

from __future__ import annotations

import asyncio

import pytest

from runtime.calls.calling.routes import SEND_WINDOW_BYTES
from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import CALL_OVERHEAD_BYTES, CallOptions
from runtime.calls.serving import callee
from runtime.errors import PeerLostError, Timeout
from runtime.wire import codec
from tests.support.endpoints import count_calls, send_cast
from tests.unit.calls.support import Handlers, InlineRunner, World, echo, settle, world

MIB = 1024**2


class Slow:
    """Handlers that take their time, and what they have seen."""

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.gate = asyncio.Event()

    async def one(self, number: int, data: bytes) -> int:
        await asyncio.sleep(0.01)
        self.seen.append(number)
        return number

    async def hold(self, number: int, data: bytes) -> int:
        await self.gate.wait()
        self.seen.append(number)
        return number

    def plain(self, number: int, data: bytes) -> int:
        self.seen.append(number)
        return number


async def slow_pair(job: World) -> tuple[Endpoint, Endpoint, Slow]:
    slow = Slow()
    a = await job.start("a-0")
    b = await job.start("b-0", runner=InlineRunner(), plain=slow.plain, echo=echo)
    b.export("one", slow.one, concurrency=1)
    b.export("hold", slow.hold, concurrency=1)
    return a, b, slow


def queued_at(callee: Endpoint) -> int:
    """Bytes of calls that have come in and not begun."""
    lanes = callee._callee._executor._limit_by_method.values()
    return sum(len(call.payload[1][0]) for lane in lanes for call in lane._queue)


def on_way(caller: Endpoint, name: str = "b-0") -> int:
    return caller.caller.routes._routes[name].bytes_in_flight


@pytest.mark.looptime
@pytest.mark.parametrize("cast", [False, True])
async def test_what_queues_at_a_slow_receiver_stays_within_the_window(cast: bool) -> None:
    async with world(a=1, b=1) as job:
        a, b, slow = await slow_pair(job)
        await a.call("b-0", "echo", (1,))
        calls = []
        data = bytes(MIB)
        count = 60
        for number in range(count):
            if cast:
                send_cast(a, "b-0", "one", (number, data))
            else:
                calls.append(a.call("b-0", "one", (number, data)))
        most = 0
        while len(slow.seen) < count:
            most = max(most, queued_at(b))
            await asyncio.sleep(0.005)
        assert SEND_WINDOW_BYTES / 2 < most <= SEND_WINDOW_BYTES + MIB + 2 * CALL_OVERHEAD_BYTES
        assert slow.seen == list(range(count))
        await asyncio.gather(*calls)
        await asyncio.sleep(1)
        assert on_way(a) == 0


@pytest.mark.looptime
async def test_one_record_larger_than_the_window_goes_alone() -> None:
    async with world(a=1, b=1) as job:
        a, _, slow = await slow_pair(job)
        slow.gate.set()
        calls = [a.call("b-0", "hold", (n, bytes(20 * MIB))) for n in range(3)]
        assert await asyncio.gather(*calls) == [0, 1, 2]
        assert slow.seen == [0, 1, 2]
        assert on_way(a) == 0


@pytest.mark.looptime
async def test_a_call_that_runs_for_long_gives_its_credit_back_when_it_starts() -> None:
    async with world(a=1, b=1) as job:
        a, b, slow = await slow_pair(job)
        b.export("park", slow.hold)
        calls = [a.call("b-0", "park", (n, bytes(MIB))) for n in range(50)]
        await asyncio.sleep(1)
        assert count_calls(b).running == 50, "all run, though none has answered"
        assert on_way(a) == 0
        slow.gate.set()
        assert await asyncio.gather(*calls) == list(range(50))
        assert on_way(a) == 0


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("concurrency", "blocks", "unlimited_calls", "runs_all"),
    [
        (None, True, 600, True),
        (None, True, 100, False),
        (600, True, 100, True),
        (None, False, 100, True),
    ],
    ids=["few calls", "a loop of calls", "the handler's limit", "the caller's limit"],
)
async def test_small_calls_reach_the_concurrency_that_was_asked_for(
    monkeypatch: pytest.MonkeyPatch,
    concurrency: int | None,
    blocks: bool,
    unlimited_calls: int,
    runs_all: bool,
) -> None:
    monkeypatch.setattr(callee, "_MAX_UNLIMITED_CALLS", unlimited_calls)
    async with world(a=1, b=1) as job:
        a, b, slow = await slow_pair(job)
        b.export("park", slow.hold, concurrency=concurrency)
        payload = codec.encode_arguments((0, bytes(40_000)))
        options = CallOptions(blocks=blocks)
        calls = [a.caller.call_async("b-0", "park", payload, options) for _ in range(600)]
        await asyncio.sleep(1)
        assert (count_calls(b).running == 600) == runs_all
        slow.gate.set()
        await asyncio.gather(*calls)
        assert on_way(a) == 0


@pytest.mark.looptime
async def test_what_was_cancelled_or_timed_out_gives_its_credit_back() -> None:
    async with world(a=1, b=1) as job:
        a, _, slow = await slow_pair(job)
        calls = [a.call("b-0", "hold", (n, bytes(MIB)), timeout=5) for n in range(30)]
        await asyncio.sleep(1)
        for call in calls[5:10]:
            call.cancel()
        slow.gate.clear()
        found = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(one, (Timeout, asyncio.CancelledError)) for one in found)
        await asyncio.sleep(1)
        route = a.caller.routes._routes["b-0"]
        assert (route.bytes_in_flight, route.bytes_waiting) == (0, 0)
        slow.gate.set()
        assert await a.call("b-0", "hold", (99, bytes(MIB))) == 99


@pytest.mark.looptime
async def test_a_call_given_up_while_it_waits_for_room_is_never_sent() -> None:
    async with world(a=1, b=1) as job:
        a, _, slow = await slow_pair(job)
        await a.call("b-0", "echo", (1,))
        calls = [a.call("b-0", "hold", (n, bytes(4 * MIB))) for n in range(8)]
        await settle()
        late = calls[-1]
        reason = a.caller.explain_delay(late.call)  # type: ignore[attr-defined]
        assert "is behind with what it was sent" in reason
        late.cancel()
        slow.gate.set()
        assert await asyncio.gather(*calls[:-1]) == list(range(7))
        await asyncio.sleep(1)
        assert slow.seen == list(range(7))


@pytest.mark.looptime
async def test_what_a_lost_peer_held_is_free_and_what_waited_goes_to_its_next_start() -> None:
    async with world(a=1, b=1) as job:
        a, b, _ = await slow_pair(job)
        await a.call("b-0", "echo", (1,))
        calls = [a.call("b-0", "hold", (n, bytes(4 * MIB))) for n in range(8)]
        await asyncio.sleep(1)
        await job.kill(b)
        await asyncio.sleep(1)
        slow = Slow()
        slow.gate.set()
        await job.start("b-0", hold=slow.hold)
        found = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(one, PeerLostError) for one in found[:3])
        assert [one for one in found if not isinstance(one, PeerLostError)] == slow.seen
        assert slow.seen[-1] == 7
        assert a.count_unsent_bytes() == 0


@pytest.mark.looptime
async def test_calls_to_and_fro_go_on_although_both_windows_are_full() -> None:
    async with world(a=1, b=1) as job:
        ends: dict[str, Endpoint] = {}
        gate = asyncio.Event()

        async def bounce(left: int) -> int:
            me, other = ("a-0", "b-0") if left % 2 else ("b-0", "a-0")
            return left if not left else 1 + await ends[me].call(other, "bounce", (left - 1,)) * 1

        async def hold(data: bytes) -> None:
            await gate.wait()

        for name in ("a-0", "b-0"):
            ends[name] = await job.start(name, bounce=bounce)
            ends[name].export("hold", hold, concurrency=1)
        held = [
            ends[me].call(other, "hold", (bytes(MIB),))
            for me, other in (("a-0", "b-0"), ("b-0", "a-0"))
            for _ in range(40)
        ]
        await asyncio.sleep(1)
        for me, other in (("a-0", "b-0"), ("b-0", "a-0")):
            assert ends[me].caller.routes.list_full([other])
        outside = ends["a-0"].call("a-0", "bounce", (1,))  # to itself: its own window is free
        await asyncio.sleep(1)
        assert outside.done(), "what a handler calls is not held back"
        gate.set()
        await asyncio.gather(*held)
        assert await ends["a-0"].call("b-0", "bounce", (10,)) == 10


def cast_many(endpoint: Endpoint, count: int) -> None:
    for number in range(count):
        send_cast(endpoint, "b-0", "one", (number, bytes(MIB)))


@pytest.mark.looptime
async def test_casts_to_a_callee_that_still_starts_are_bounded_too() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        cast_many(a, 100)
        assert a.caller.routes.list_full(["b-0"])
        handlers = Handlers()
        await job.start("b-0", one=handlers.hang)
        await asyncio.sleep(1)
        assert not a.caller.routes.list_full(["b-0"])


@pytest.mark.looptime
async def test_windows_by_the_control_lane_have_no_limit() -> None:
    async with world(a=1) as job:
        a = await job.start("a-0")
        agent = Endpoint(job.network.transport("@agent-0.00000001"))
        slow = Slow()
        agent.export("hold", slow.hold, concurrency=1)
        async with agent:
            calls = [a.call(agent.address, "hold", (n, bytes(4 * MIB))) for n in range(10)]
            await settle()
            assert count_calls(agent).running == 10
            slow.gate.set()
            await asyncio.gather(*calls)


async def test_the_calls_of_a_handler_keep_their_order_while_the_callee_starts() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        slow = Slow()

        async def feed() -> None:
            large = [a.call("b-0", "plain", [number, bytes(8 * MIB)]) for number in range(6)]
            await job.start("b-0", runner=InlineRunner(), plain=slow.plain)
            await large[0]
            await asyncio.gather(*large, a.call("b-0", "plain", [6, b""]))

        a.export("feed", feed)
        await a.call("a-0", "feed")
        assert slow.seen == list(range(7))


@pytest.mark.looptime
async def test_the_runtimes_own_requests_neither_wait_for_the_window_nor_fill_it() -> None:
    async with world(a=1, b=1) as job:
        a = await job.start("a-0")
        b = await job.start("b-0", echo=echo)
        slow = Slow()
        b.export("hold", slow.hold, concurrency=1)
        b.export("runtime.hold", slow.hold, concurrency=1)
        own_calls = [a.call("b-0", "runtime.hold", (0, bytes(MIB))) for _ in range(20)]
        assert await a.call("b-0", "echo", (1,), timeout=1) == 1

        calls = [a.call("b-0", "hold", (0, bytes(MIB))) for _ in range(20)]
        await asyncio.sleep(1)
        assert a.caller.routes.list_full(["b-0"])
        await a.call("b-0", "runtime.ping", timeout=1)
        slow.gate.set()
        await asyncio.gather(*own_calls, *calls)
