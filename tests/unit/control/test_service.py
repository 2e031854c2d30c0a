"""The control plane over a network in memory, in fake time: what processes see of it."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from random import Random

import pytest

from runtime.base.messages import decode
from runtime.calls.endpoint import Endpoint
from runtime.control.barrier import ArriveAtBarrier
from runtime.control.client import ControlClient
from runtime.control.directory import LookUpName
from runtime.control.events import ProcessLost
from runtime.control.kv import GetKey, PutAnswer, PutKey, WatchKey
from runtime.control.messages import Failed, Heartbeat, decode_error
from runtime.control.state_machine import ControlRequest
from runtime.errors import BarrierBroken, Closed, MisuseError, PeerLostError, Timeout
from tests.sim.network import NetworkSettings
from tests.unit.control.cluster import actors, ask_own, job, running

# By default the loop idles for 42 turns before each step of its clock, and here are many steps.
pytestmark = pytest.mark.looptime(noop_cycles=0)


class _ToNobody(ControlRequest[None], tag="x"):
    state_machine = "nothing"


async def test_a_barrier_of_a_role_lets_go_when_all_have_come() -> None:
    async with running(actors(("trainer", 3), ("eval", 1))) as (_, workers):
        loop = asyncio.get_running_loop()

        async def come(after: float, client: object) -> float:
            await asyncio.sleep(after)
            await client.ask(ArriveAtBarrier("x"))  # type: ignore[attr-defined]
            return loop.time()

        begun = loop.time()
        ends = await asyncio.gather(*(come(i, w.client) for i, w in enumerate(workers[:3])))
        assert [end - begun for end in ends] == [pytest.approx(2, abs=0.1)] * 3


async def test_rounds_of_one_name_with_jitter_keep_all_in_step() -> None:
    settings = NetworkSettings(delay_s=(0.0, 0.02))
    async with running(actors(("trainer", 4)), settings=settings) as (_, workers):
        rounds = 200  # tests/integration has a thousand
        inside = [0] * len(workers)

        async def train(index: int) -> None:
            random = Random(index)
            for number in range(1, rounds + 1):
                await asyncio.sleep(random.random() * 0.01)
                inside[index] = number
                await workers[index].client.ask(ArriveAtBarrier("step"))
                # Everybody has arrived at this round, nobody can be past the next one.
                assert all(number <= other <= number + 1 for other in inside)

        async with asyncio.TaskGroup() as group:
            for index in range(len(workers)):
                group.create_task(train(index))
        assert inside == [rounds] * len(workers)


async def test_a_timeout_says_why_and_withdraws_the_arrival() -> None:
    async with running(actors(("t", 2))) as (_, (one, two)):
        with pytest.raises(
            Timeout, match=r"1 of 2 have arrived, waiting for t-1 \(running\)"
        ) as caught:
            await one.client.ask(ArriveAtBarrier("x"), timeout=3)
        assert caught.value.waited_s == pytest.approx(3, abs=0.1)
        with pytest.raises(Timeout, match=r"waiting for t-0"):
            await two.client.ask(ArriveAtBarrier("x"), timeout=3)


async def test_a_cancelled_arrival_is_withdrawn() -> None:
    async with running(actors(("t", 2))) as (_, (one, two)):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await one.client.ask(ArriveAtBarrier("x"))
        with pytest.raises(Timeout, match=r"waiting for t-0"):
            await two.client.ask(ArriveAtBarrier("x"), timeout=3)


@pytest.mark.parametrize(("gets_verdicts", "logged_after"), [(True, []), (False, [10, 100])])
async def test_only_without_verdicts_is_a_wait_logged_and_not_in_every_round(
    caplog: pytest.LogCaptureFixture, gets_verdicts: bool, logged_after: list[int]
) -> None:
    async with running(actors(("t", 2))) as (_, (one, _two)):
        if not gets_verdicts:
            one.client.log_long_waits()
        for seconds in (50, 50, 50, 300):
            with caplog.at_level(logging.WARNING), pytest.raises(Timeout):
                await one.client.ask(ArriveAtBarrier("x"), timeout=seconds)
    for message, seconds in zip(caplog.messages, logged_after, strict=True):
        assert message.startswith(f"still waiting after {seconds} s: ")
        assert "waiting for t-1 (running)" in message


async def test_without_verdicts_a_queue_that_nobody_owns_is_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running(actors(("t", 1))) as (_, (one,)):
        one.client.log_long_waits(after_s=20)
        with pytest.raises(Timeout):
            await one.client.ask(LookUpName("queue:typo"), timeout=30)
    assert "after 20 s: waiting for somebody to own the name 'queue:typo'" in caplog.text


async def test_waiting_longer_than_the_heartbeat_timeout_keeps_everybody_alive() -> None:
    async with running(actors(("t", 2))) as (made, (one, two)):
        waiting = asyncio.gather(one.client.ask(ArriveAtBarrier("x")))
        await asyncio.sleep(300)
        await two.client.ask(ArriveAtBarrier("x"))
        await waiting
        assert not [event for event in made.events if isinstance(event, ProcessLost)]


async def test_a_member_that_dies_for_good_breaks_the_barrier_by_name() -> None:
    async with running(actors(("t", 3))) as (made, workers):
        waiting = [
            asyncio.gather(w.client.ask(ArriveAtBarrier("x")), return_exceptions=True)
            for w in workers[:2]
        ]
        await asyncio.sleep(1)
        before = asyncio.get_running_loop().time()
        await made.exited(workers[2], "SIGKILL", -9, final=True)
        for (error,) in [await wait for wait in waiting]:
            assert isinstance(error, BarrierBroken)
            assert error.missing == ["t-2"]
            assert "t-2 (SIGKILL)" in error.reason
        assert asyncio.get_running_loop().time() - before < 1


async def test_a_barrier_waits_for_a_member_that_is_started_again() -> None:
    async with AsyncExitStack() as stack:
        made = await stack.enter_async_context(job(actors(("t", 2))))
        one = await stack.enter_async_context(made.worker("t-0"))
        async with made.worker("t-1") as first:
            old = asyncio.gather(
                first.client.ask(ArriveAtBarrier("x"), timeout=20), return_exceptions=True
            )
            await asyncio.sleep(0.1)
            await made.exited(first, "exit 1", 1, final=False)
            await old
        waiting = asyncio.gather(one.client.ask(ArriveAtBarrier("x")))
        await asyncio.sleep(2)
        assert not waiting.done()
        second = await stack.enter_async_context(made.worker("t-1"))
        await second.client.ask(ArriveAtBarrier("x"))
        await waiting


async def test_resolve_waits_for_a_process_to_come_up_and_is_remembered() -> None:
    async with AsyncExitStack() as stack:
        made = await stack.enter_async_context(job(actors(("a", 1), ("b", 1))))
        one = await stack.enter_async_context(made.worker("a-0"))
        found = asyncio.gather(*(one.client.resolve("b") for _ in range(50)))
        await asyncio.sleep(5)
        assert not found.done()
        two = await stack.enter_async_context(made.worker("b-0"))
        assert {address.peer for address in await found} == {two.peer}
        assert (await one.client.resolve("b-0")).role == "b"


async def test_resolve_names_what_there_is_when_there_is_no_such_actor() -> None:
    async with running(actors(("a", 2))) as (_, (one, _two)):
        with pytest.raises(MisuseError, match=r"no actor 'c-0'; it has a-0, a-1"):
            await one.client.resolve("c-0")


async def test_resolve_of_one_that_is_gone_for_good_fails_at_once_with_the_cause() -> None:
    async with running(actors(("a", 1), ("b", 1))) as (made, (one, two)):
        await made.exited(two, "SIGSEGV", -11, final=True)
        with pytest.raises(PeerLostError, match="b-0 on h is gone: SIGSEGV") as caught:
            await one.client.resolve("b-0")
        error = caught.value
        assert (error.role, error.rank, error.host, error.cause) == ("b", 0, "h", "SIGSEGV")


async def test_after_a_restart_resolve_finds_the_new_process() -> None:
    async with AsyncExitStack() as stack:
        made = await stack.enter_async_context(job(actors(("a", 1), ("b", 1))))
        one = await stack.enter_async_context(made.worker("a-0"))
        async with made.worker("b-0") as first:
            assert (await one.client.resolve("b-0")).peer == first.peer
            await made.exited(first, "exit 1", 1, final=False)
        found = asyncio.gather(one.client.resolve("b-0"))
        await asyncio.sleep(1)
        assert not found.done()
        second = await stack.enter_async_context(made.worker("b-0"))
        assert (await found)[0].peer == second.peer


async def test_calls_to_a_dead_process_fail_at_once_with_what_the_membership_knows() -> None:
    async with running(actors(("a", 1), ("b", 1))) as (made, (one, two)):

        async def sleep_long() -> None:
            await asyncio.sleep(1000)

        two.endpoint.export("sleep_long", sleep_long)
        call = one.endpoint.call("b-0", "sleep_long")
        await asyncio.sleep(1)
        await made.exited(two, "SIGKILL", -9, final=True)
        with pytest.raises(PeerLostError, match="SIGKILL"):
            await call


async def test_the_fate_of_a_process_is_told_when_it_is_known() -> None:
    async with running(actors(("a", 1), ("b", 1))) as (made, (one, two)):
        loop = asyncio.get_running_loop()
        fate = asyncio.gather(one.client.fetch_exit_cause(two.peer))
        await asyncio.sleep(0.5)
        await made.exited(two, "exit 7", 7, final=False)
        assert await fate == ["exit 7"]
        begun = loop.time()
        assert (
            await one.client.fetch_exit_cause(one.peer) is None
        )  # It lives; that takes two seconds to be sure.
        assert loop.time() - begun == pytest.approx(2, abs=0.2)
        assert await one.client.fetch_exit_cause("nobody.0") is None


async def test_a_process_that_was_given_up_is_not_heard_any_more() -> None:
    async with running(actors(("a", 2))) as (made, (one, two)):
        await made.exited(two, "host unreachable", 69, final=True)
        await asyncio.sleep(0.1)
        with pytest.raises(MisuseError, match="declared lost"):
            await two.client.ask(GetKey("k"), timeout=5)
        states = {member.id: member.state for member in await one.client.list_members()}
        assert states == {"a-0": "running", "a-1": "failed"}


async def test_leaving_is_told_and_the_confirmation_stays_the_agents() -> None:
    async with running(actors(("a", 2))) as (made, (one, two)):
        await two.client.leave()
        states = {member.id: member.state for member in await one.client.list_members()}
        assert states["a-1"] == "restarting"
        await made.exited(two, "exit 0", 0, final=True)
        states = {member.id: member.state for member in await one.client.list_members()}
        assert states["a-1"] == "exited"


async def test_the_agent_asks_as_others_do() -> None:
    async with job(actors(("a", 1))) as made:
        assert await ask_own(made.endpoint, PutKey("k", 1)) == PutAnswer(1)
        with pytest.raises(
            MisuseError, match="no state machine 'nothing'; there are barrier, broadcasts"
        ):
            await ask_own(made.endpoint, _ToNobody())
        with pytest.raises(Timeout, match="waiting for key 'z' to appear"):
            await ask_own(made.endpoint, WatchKey("z"), timeout=1)


async def test_a_heartbeat_overtakes_the_commands_that_are_queued() -> None:
    async with job(actors(("a", 1))) as made:
        puts = [asyncio.create_task(ask_own(made.endpoint, PutKey("k", n))) for n in range(1000)]
        await asyncio.sleep(0)
        await ask_own(made.endpoint, Heartbeat())
        assert sum(put.done() for put in puts) < 500
        assert await asyncio.gather(*puts) == [PutAnswer(n + 1) for n in range(1000)]


async def test_a_malformed_command_fails_alone() -> None:
    async with job(actors(("a", 1))) as made:
        command = {"op": "ask", "machine": "kv", "message": "no dict"}
        outcome = await made.endpoint.call(made.endpoint.address, "control.ask", (1, command))
        assert "the message 'ask' is malformed" in str(decode_error(decode(outcome, Failed).error))
        assert await ask_own(made.endpoint, PutKey("k", 1)) == PutAnswer(1)


async def test_questions_end_with_the_control_plane() -> None:
    async with job(actors(("a", 1))) as made:
        waiting = asyncio.gather(ask_own(made.endpoint, WatchKey("z")), return_exceptions=True)
        await asyncio.sleep(1)
        await made.service.close()
        assert isinstance((await waiting)[0], Closed)
        with pytest.raises(Closed):
            await ask_own(made.endpoint, GetKey("z"))


async def test_a_lost_control_plane_is_a_lost_peer_after_some_seconds() -> None:
    async with running(actors(("a", 1))) as (made, (one,)):
        waiting = asyncio.gather(one.client.ask(WatchKey("z")), return_exceptions=True)
        await asyncio.sleep(1)
        made.network.kill(made.endpoint.peer)
        begun = asyncio.get_running_loop().time()
        assert isinstance((await waiting)[0], PeerLostError)
        assert asyncio.get_running_loop().time() - begun < 30


async def test_a_broken_link_does_not_lose_an_arrival() -> None:
    async with running(actors(("t", 2))) as (made, (one, two)):
        waiting = asyncio.gather(one.client.ask(ArriveAtBarrier("x")))
        await asyncio.sleep(1)
        made.network.part([one.peer], [made.endpoint.peer])
        await asyncio.sleep(0.5)
        made.network.heal()
        await asyncio.sleep(5)
        await two.client.ask(ArriveAtBarrier("x"))
        await waiting


async def test_leaving_unheard_is_no_error_and_soon_over() -> None:
    async with running(actors(("a", 1))) as (made, (one,)):
        made.network.part([one.peer], [made.endpoint.peer])
        begun = asyncio.get_running_loop().time()
        await one.client.leave()
        assert asyncio.get_running_loop().time() - begun < 5


async def test_only_actors_can_join_or_leave() -> None:
    async with job(actors(("a", 1))) as made:
        endpoint = Endpoint(made.network.transport("cli.0"))
        client = ControlClient(endpoint, made.endpoint.address, me=None)
        async with endpoint, client:
            with pytest.raises(MisuseError, match=r"cli.0 is no running process of the job"):
                await client.join("mem://cli")
            assert [member.state for member in await client.list_members()] == ["starting"]


async def test_a_resolve_that_is_given_up_leaves_the_others_waiting() -> None:
    async with AsyncExitStack() as stack:
        made = await stack.enter_async_context(job(actors(("a", 1), ("b", 1))))
        one = await stack.enter_async_context(made.worker("a-0"))
        found = asyncio.gather(one.client.resolve("b-0"))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await one.client.resolve("b-0")
        two = await stack.enter_async_context(made.worker("b-0"))
        assert (await found)[0].peer == two.peer
