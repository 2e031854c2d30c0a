"""Agents of several hosts around one control plane, over a network in memory and in fake time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from runtime.agent.session import AgentSession
from runtime.calls.endpoint import Endpoint
from runtime.config import Config, CoordinatorConfig
from runtime.control.membership.admission import AGENT_TIMEOUT_S
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment
from runtime.status.outcome import list_failures
from tests.sim.network import MemoryNetwork
from tests.unit.control.rig import spread

pytestmark = pytest.mark.looptime

TIMEOUT_S = 5.0
"""Of heartbeats."""
WELL = {"code": 0, "signal": 0, "cause": "exit 0"}


class Hands:
    """What a supervisor does, without workers: it notes what it was told."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.told: list[Mapping[str, Any]] = []
        self.left: list[float] = []
        self.ended: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()

    def want(self, wanted: Mapping[str, Any]) -> None:
        for role in wanted["roles"].values():
            (worker,) = role["workers"]
            self.told.append({**role, **worker, "op": worker["want"].replace("run", "start")})
        if wanted["end"] and not self.ended.done():
            for failure in list_failures(wanted["end"]):
                if failure["name"] == f"w-{self.rank}":
                    failure["log_dir"] = f"/on/host/{self.rank}"
            self.ended.set_result(dict(wanted["end"]))

    async def leave(self, grace_s: float) -> None:
        self.left.append(grace_s)

    def steps(self) -> Mapping[str, Any]:
        return {f"w-{self.rank}": 10 + self.rank}

    def ops(self) -> list[str]:
        return [message["op"] for message in self.told]


def _assignment(rank: int, hosts: int, policy: str) -> Assignment:
    nodes = [{"name": f"h{number + 1}"} for number in range(hosts)]
    begin = {
        "nodes": nodes,
        "roles": [spread("w", policy, nnodes=(hosts, hosts))],
        "settings": {"fewest": hosts},
    }
    more = {
        "settings": Config(CoordinatorConfig(500, int(TIMEOUT_S * 1000))),
        "entry": {} if rank else begin,
    }
    return Assignment(
        "j",
        JobSpec("j", {}),
        f"h{rank + 1}",
        "",
        "",
        "/",
        {},
        node_rank=rank,
        first_host="h1",
        **more,
    )


class Several:
    """One conductor and its followers. `end` is what ended the job, for each by node rank."""

    def __init__(self, hosts: int, policy: str = "gang") -> None:
        self.network = MemoryNetwork(seed=1)
        self.assignments = [_assignment(rank, hosts, policy) for rank in range(hosts)]
        self.hands = [Hands(rank) for rank in range(hosts)]
        self.peers = [f"@agent-{rank}.x" for rank in range(hosts)]
        self.followers: dict[int, AgentSession] = {}
        self.events: list[dict[str, Any]] = []
        """What the launcher is told."""
        self.conductor: AgentSession

    @asynccontextmanager
    async def running(self, *ranks: int, apart: bool = False) -> AsyncIterator[None]:
        """With the followers of these node ranks, and the conductor; `apart`: which they do not reach."""
        async with AsyncExitStack() as stack:
            endpoint = await stack.enter_async_context(self._endpoint(0))
            self.conductor = AgentSession(self.assignments[0], endpoint, None, self.events.append)
            await stack.enter_async_context(self.conductor)
            self.conductor.spawn(self.conductor.run(self.hands[0]), "run")
            for rank in ranks:
                if apart:
                    self.part(rank)
                await self._follow(stack, rank, endpoint)
            await asyncio.sleep(0.1)
            yield

    def _endpoint(self, rank: int) -> Endpoint:
        return Endpoint(self.network.transport(self.peers[rank]), role="@agent", rank=rank)

    async def _follow(self, stack: AsyncExitStack, rank: int, control: Endpoint) -> None:
        endpoint = await stack.enter_async_context(self._endpoint(rank))
        follower = self.followers[rank] = AgentSession(
            self.assignments[rank], endpoint, control.address
        )
        await stack.enter_async_context(follower)
        follower.spawn(follower.run(self.hands[rank]), "run")

    async def exits(self, rank: int, **how: Any) -> None:
        """The worker of that host has ended."""
        told = self.hands[rank].told[-1]
        report = {"op": "exited", "peer": told["peer"], "stopped": told["op"] != "start"}
        ask = self.followers[rank].ask if rank else self.conductor.ask
        await ask("membership", report | how)
        await asyncio.sleep(0.01)

    def part(self, rank: int) -> None:
        self.network.part([self.peers[rank]], [self.peers[0]])


async def test_heartbeats_tell_how_far_the_workers_of_all_hosts_are() -> None:
    job = Several(3)
    async with job.running(1, 2):
        await asyncio.sleep(1.0)
        heard = await job.conductor.ask("master", {"op": "heard"})
        assert heard["steps"] == {"w-0": 10, "w-1": 11, "w-2": 12}


async def test_a_job_begins_when_all_hosts_are_there_and_ends_on_all() -> None:
    job = Several(3)
    async with job.running(1, 2):
        assert [hands.ops() for hands in job.hands] == [["start"]] * 3
        assert job.hands[2].told[0]["name"] == "w-2"
        for rank in range(3):
            await job.exits(rank, **WELL)
        assert [hands.ended.result()["code"] for hands in job.hands] == [0, 0, 0]


async def test_what_a_host_adds_to_its_failure_is_with_the_first_agent_at_the_end() -> None:
    job = Several(3, "never")
    async with job.running(1, 2):
        await job.exits(1, code=3, signal=0, cause="exit 3")
        for rank in (0, 2):
            await job.exits(rank, code=0, signal=15, cause="SIGTERM")
        await job.followers[1].last_word(job.hands[1].ended.result())
        end = await job.conductor.last_word(job.hands[0].ended.result())
        added = [(f["name"], f["code"], f["log_dir"]) for f in list_failures(end)]
        assert added == [("w-1", 3, "/on/host/1")]


async def test_a_host_that_does_not_come_ends_the_job_with_its_name() -> None:
    job = Several(3)
    async with job.running(1):
        await asyncio.sleep(AGENT_TIMEOUT_S)
        end = job.hands[0].ended.result()
        assert (end["code"], end["first"]) == (69, None)
        assert end["reason"].startswith("host h3 was lost: nothing of it reached h1")
        assert job.hands[1].told == []


async def test_a_host_that_is_lost_before_the_job_begins_ends_it() -> None:
    job = Several(3)
    async with job.running(1):
        await job.conductor.command({"op": "gone", "node": 2, "cause": "ssh ended"})
        assert job.hands[0].ended.result()["reason"] == "host h3 was lost: ssh ended"


async def test_a_host_that_cannot_reach_the_first_says_so_and_leaves() -> None:
    job = Several(2)
    async with job.running(1, apart=True):
        await asyncio.sleep(20)
        assert job.hands[1].left == [0.0]
        end = job.hands[1].ended.result()
        assert end["lost"].startswith("h2 lost the control plane on h1: agent: ")
        assert not job.hands[0].ended.done(), "that is the launcher's to tell"


async def test_a_failure_on_one_host_restarts_the_gang_on_all() -> None:
    job = Several(3)
    async with job.running(1, 2):
        await job.exits(1, code=1, signal=0, cause="exit 1")
        await asyncio.sleep(0.1)
        assert [hands.ops() for hands in job.hands] == [
            ["start", "stop"],
            ["start"],
            ["start", "stop"],
        ]
        assert job.hands[0].told[-1]["grace_s"] == 2.0, "not all of the time for an end"
        for rank in (0, 2):
            await job.exits(rank, code=0, signal=15, cause="SIGTERM")
        await asyncio.sleep(0.1)
        assert [hands.told[-1]["incarnation"] for hands in job.hands] == [1, 1, 1]
        assert [(e["kind"], e["failure"]["name"]) for e in job.events if "failure" in e] == [
            ("restarting", "w-1")
        ]


async def test_a_short_cut_goes_unnoticed_and_what_was_said_meanwhile_arrives_in_order() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await job.exits(0, code=1, signal=0, cause="exit 1")
        await asyncio.sleep(3)
        assert job.hands[1].ops() == ["start"]
        job.network.heal()
        await asyncio.sleep(3)
        assert job.hands[1].ops() == ["start", "stop"]
        await job.exits(1, code=0, signal=15, cause="SIGTERM")
        await asyncio.sleep(20)
        assert job.hands[1].ops() == ["start", "stop", "start"]
        assert job.hands[1].left == []


async def test_a_long_cut_loses_the_host_and_its_agent_leaves_by_itself() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await asyncio.sleep(TIMEOUT_S - 1)
        assert (job.hands[1].left, job.hands[0].ops()) == ([], ["start"])
        await asyncio.sleep(3)
        assert job.hands[1].left == [0.0]
        end = job.hands[1].ended.result()
        assert end["lost"].startswith("h2 lost the control plane on h1: its heartbeat")
        assert job.hands[0].ops() == ["start", "stop"]
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        first = job.hands[0].ended.result()["first"]
        assert (first["host"], first["cause"], first["code"]) == ("h2", "host unreachable", 69)
        assert job.hands[0].ended.result()["lost_hosts"] == [1]


async def test_a_host_that_comes_back_too_late_is_refused_and_leaves() -> None:
    job = Several(2)
    async with job.running(1):
        await job.conductor.command({"op": "gone", "node": 1, "cause": "no sign of life"})
        await asyncio.sleep(2)
        assert job.hands[1].left == [0.0]
        assert job.hands[1].ended.result()["lost"] == (
            "h2 is out of the job: this host was declared lost (no sign of life); it is not heard"
        )


async def test_what_the_launcher_knows_of_a_host_is_the_cause_of_its_loss() -> None:
    job = Several(2)
    async with job.running(1):
        await job.conductor.command({"op": "gone", "node": 1, "cause": "ssh ended with 255"})
        await asyncio.sleep(0.1)
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        assert job.hands[0].ended.result()["first"]["cause"] == "ssh ended with 255"


async def test_an_agent_whose_launcher_is_gone_leaves_and_says_so() -> None:
    job = Several(2)
    async with job.running(1):
        await job.followers[1].launcher_gone("the launcher is gone", 3.0)
        assert job.hands[1].left[0] > 0
        assert job.hands[1].ended.result()["code"] == 69
        assert job.hands[0].ops() == ["start", "stop"]


@pytest.mark.parametrize("how", [WELL, {"code": 0, "signal": 15, "cause": "SIGTERM"}])
async def test_workers_that_end_as_their_host_shuts_down_are_lost_with_it(how) -> None:
    job = Several(2)
    job.assignments[0].entry["roles"][0] |= {"nnodes": [1, 2], "max": 0}
    async with job.running(1):
        ending = job.conductor.spawn(job.followers[1].terminated("SIGTERM", 0.2), "signal")
        job.conductor.spawn(job.exits(1, **how), "report")
        await asyncio.sleep(0.1)
        await job.exits(0, **WELL if how is WELL else how | {"stopped": True})
        await ending
        assert not job.hands[0].ended.done()
        assert job.hands[0].told[-1]["incarnation"] == 1


async def test_the_launcher_may_say_first_why_an_agent_lost_it() -> None:
    job = Several(2)
    async with job.running(1):
        gone = job.followers[1].spawn(job.followers[1].launcher_gone("gone", 3.0), "gone")
        await asyncio.sleep(2)
        await job.conductor.command({"op": "gone", "node": 1, "cause": "host5 was killed"})
        await asyncio.sleep(0.5)
        assert gone.done(), "the rest is not waited for"
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        assert job.hands[0].ended.result()["first"]["cause"] == "host5 was killed"


async def test_without_a_launcher_the_first_agent_waits_for_no_host_that_is_silent() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await job.conductor.launcher_gone("the launcher is gone", 3.0)
        assert job.hands[0].ops() == ["start", "stop", "kill"]
        assert job.hands[0].ended.result()["reason"] == "the launcher is gone"


async def test_an_agent_that_is_told_to_leave_waits_a_moment_for_the_end() -> None:
    job = Several(2)
    async with job.running(1):
        leave = {"op": "leave", "reason": "the job has ended", "after_s": 2.0}
        leaving = job.conductor.spawn(job.followers[1].command(leave), "leave")
        await asyncio.sleep(1)
        assert job.hands[1].left == []
        await leaving
        assert job.hands[1].left == [0.0]


@pytest.mark.parametrize("op", ["stop", "kill"])
async def test_a_stop_before_the_beginning_ends_the_job(op: str) -> None:
    job = Several(2)
    async with job.running():
        await job.conductor.command({"op": op, "reason": "stopped by Ctrl-C", "code": 130})
        assert job.hands[0].ended.result()["code"] == 130


# While the master moves


class Replicated(Several):
    def __init__(self, hosts):
        super().__init__(hosts)
        settings = Config(CoordinatorConfig(1000, 10_000))
        self.assignments = [replace(a, address="x", settings=settings) for a in self.assignments]
        self.assignments[0].entry["roles"][0]["nnodes"] = [1, hosts]

    def cut(self, rank):
        self.network.part([self.peers[rank]], list(set(self.peers) - {self.peers[rank]}))


async def test_the_next_master_may_be_lost_soon():
    job = Replicated(5)
    async with job.running(1, 2, 3, 4):
        for master in (0, 1):
            await asyncio.sleep(4.5)
            job.cut(master)
        await asyncio.sleep(30)
        assert [hands.ended.done() for hands in job.hands] == [True, True, False, False, False]


@pytest.mark.parametrize("rank", [0, 4])
async def test_hearing_of_a_master_late_does_not_lengthen_a_lease(rank):
    job, declared = Replicated(5), asyncio.Event()
    async with job.running(1, 2, 3, 4):
        await asyncio.sleep(2)
        job.cut(0), job.cut(rank)
        job.followers[1]._emitted = lambda e: (
            (e["kind"], e.get("peer")) == ("lost", job.peers[rank]) and declared.set()
        )
        job.followers.get(rank, job.conductor)._emitted = lambda e: (
            e["kind"] == "master" and job.cut(rank)
        )
        await asyncio.sleep(7)
        job.network.heal()
        await declared.wait()
        await asyncio.sleep(2)
        assert job.hands[rank].ended.done()


async def test_a_host_that_reports_to_a_deposed_master_finds_the_new_one():
    job = Replicated(4)
    async with job.running(1, 2), AsyncExitStack() as stack:
        await asyncio.sleep(1)
        job.cut(0)
        await asyncio.sleep(4)
        job.network.heal()
        await job._follow(stack, 3, job.conductor._service._endpoint)
        await asyncio.sleep(3)
        assert [hands.ops() for hands in job.hands] == [["start"]] * 4


async def test_a_master_that_is_terminated_leaves_its_callers_to_the_next():
    job = Replicated(3)
    async with job.running(1, 2):
        ask = job.followers[2].client.ask
        watch = job.followers[2].spawn(ask("kv", {"op": "watch", "key": "k"}), "watch")
        await asyncio.sleep(1)
        await job.conductor.terminated("SIGTERM", 0.2)
        await job.conductor.close()
        await ask("kv", {"op": "put", "key": "k", "value": 7})
        assert (await watch)["value"] == 7
        assert [hands.ended.done() for hands in job.hands] == [True, False, False]


async def test_a_key_that_is_renewed_outlives_an_election():
    job, put = Replicated(3), {"op": "put", "key": "k", "ttl_s": 2}
    async with job.running(1, 2):
        for version in range(20):
            if version == 5:
                job.cut(0)
            assert await job.followers[2].client.ask("kv", put | {"if_version": version}) == {
                "version": version + 1
            }
            await asyncio.sleep(0.5)


async def test_a_call_whose_time_ends_in_an_election_learns_that_it_took_effect():
    job = Replicated(4)
    async with job.running(1, 2, 3):
        await asyncio.sleep(2)
        service, answer = job.conductor._service, {"version": 1}
        settle = service._settle
        service._settle = lambda call, reply: (
            job.cut(0) if reply[1] == answer else settle(call, reply)
        )
        assert await job.followers[3].client.ask("kv", {"op": "put", "key": "k"}, 2.5) == answer


async def test_a_late_answer_does_not_lengthen_a_lease():
    job = Several(2)
    async with job.running(1):
        client = job.followers[1].client
        ask = client.ask

        async def slowly(machine, message):
            answer = await ask(machine, message)
            job.part(1)
            await asyncio.sleep(2)
            return answer

        client.ask = slowly
        async with asyncio.timeout(2 * TIMEOUT_S):
            while job.hands[0].ops() == ["start"]:  # noqa: ASYNC110 - until the verdict
                await asyncio.sleep(0.01)
        assert job.hands[1].left == [0.0]


async def test_a_host_that_is_no_voter_names_the_lost_quorum_too():
    job = Replicated(4)
    async with job.running(1, 2, 3):
        await asyncio.sleep(2)
        job.cut(0), job.cut(1)
        assert "QuorumLost" in (await job.hands[3].ended)["lost"]
