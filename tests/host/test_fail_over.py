"""Real agents' ties while the master moves, over a network in memory and in fake time."""

import asyncio
from dataclasses import replace

import pytest

from runtime.config import Config, Coordinator
from tests.host.test_command import Several

pytestmark = pytest.mark.looptime


class Replicated(Several):
    def __init__(self, hosts):
        super().__init__(hosts)
        settings = Config(Coordinator(1000, 10_000))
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
