"""Pause the hosts of real agent sessions, together and alone, in fake time."""

import asyncio
from contextvars import ContextVar, copy_context
from random import Random

import pytest

from runtime.control.kv import PutKey
from runtime.processes import lease
from tests.sim.network import MemoryLink
from tests.unit.agent.several_sessions import Replicated

pytestmark = pytest.mark.looptime(noop_cycles=0)

_HOST = ContextVar("host", default=None)
"""The number of the host on which a callback of the loop runs."""


class PausableJob(Replicated):
    """A job with a heartbeat timeout of 10 s. A paused host runs no callback, and time goes on."""

    def __init__(self, hosts, monkeypatch):
        super().__init__(hosts)
        self._contexts = {}
        self._backlogs = {}
        loop = asyncio.get_running_loop()
        run = asyncio.Handle._run
        deliver = MemoryLink._deliver

        def run_unless_paused(handle):
            backlog = self._backlogs.get(handle._context.get(_HOST))
            if backlog is None:
                run(handle)
            else:
                backlog.append(handle)

        def deliver_on_receiving_host(link, record):
            loop.call_soon(deliver, link, record, context=self._contexts[link._transport.peer])

        monkeypatch.setattr(asyncio.Handle, "_run", run_unless_paused)
        monkeypatch.setattr(MemoryLink, "_deliver", deliver_on_receiving_host)
        monkeypatch.setattr(lease, "read_clock", loop.time)

    def _endpoint(self, rank):
        _HOST.set(rank)  # The tasks of the agent that is being made inherit this.
        self._contexts[self.peers[rank]] = copy_context()
        return super()._endpoint(rank)

    async def settle(self):
        """Take the calling test off the hosts, and let the job choose its voters."""
        _HOST.set(None)
        await asyncio.sleep(2)

    async def pause(self, rank, start_s, end_s):
        await asyncio.sleep(start_s)
        self._backlogs[rank] = []
        await asyncio.sleep(end_s - start_s)
        asyncio.get_running_loop()._ready.extend(self._backlogs.pop(rank))


@pytest.mark.parametrize("hosts", [2, 4])
@pytest.mark.parametrize("seed", range(4))
async def test_a_pause_of_all_hosts_is_no_failure(hosts, seed, monkeypatch):
    random = Random(seed)
    job = PausableJob(hosts, monkeypatch)
    async with job.running(*range(1, hosts)):
        await job.settle()
        length_s = random.choice([9, 15, 3600])
        pauses = [
            job.pause(rank, random.uniform(0, 3.5), length_s + random.uniform(0, 3.5))
            for rank in range(hosts)
        ]
        await asyncio.gather(*pauses)
        await asyncio.sleep(12)
        assert [(each.ops(), each.left) for each in job.supervisors] == [(["start"], [])] * hosts
        await job.followers[1].client.ask(PutKey("k"), 1)
        assert await job.followers[1].wait_for_lease() > lease.read_clock()


@pytest.mark.parametrize("rank", [0, 1, 3], ids=["master", "voter", "other"])
@pytest.mark.parametrize("wakes_cut_off", [False, True])
async def test_a_host_that_was_paused_alone_is_fenced(rank, wakes_cut_off, monkeypatch):
    job = PausableJob(4, monkeypatch)
    lease_ends = []

    async def record_leases(session):
        while True:
            lease_ends.append(await session.wait_for_lease())

    async with job.running(1, 2, 3):
        await job.settle()
        session = job.followers.get(rank, job.first)
        session.spawn(record_leases(session), "lease")
        pausing = asyncio.create_task(job.pause(rank, 0.5, 20))
        await asyncio.sleep(15)
        for other in {0, 1, 2, 3} - {rank}:
            await job.exits(other, code=0, signal=15, cause="SIGTERM")
        assert job.supervisors[2].ops() == ["start", "stop", "start"]
        replaced_at = lease.read_clock()
        if wakes_cut_off:
            job.cut(rank)

        await pausing
        await asyncio.sleep(11 if wakes_cut_off else 2)
        assert job.supervisors[rank].ended.result().lost
        assert max(lease_ends) < replaced_at
        assert not job.supervisors[2].ended.done()
