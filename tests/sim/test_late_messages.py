"""Messages of lost processes arrive late, and must have no effect.

Real endpoints send weights over the simulated network, in fake time, and the master's real state
machine says who is lost. A trainer's host is cut off again and again. Its process goes on sending,
and all of that arrives after its successor has started. The master's news reach each rollout late.
"""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import count, pairwise

import pytest

from runtime.base.messages import decode
from runtime.calls.calling.caller import Caller
from runtime.calls.discovery.fence import Fence
from runtime.calls.endpoint import Endpoint
from runtime.control.membership import queries
from runtime.control.membership.messages import PackedUpdate
from runtime.control.membership.state import JobState
from runtime.errors import RuntimeFault
from tests.sim.mutants import mutated
from tests.sim.network import MemoryNetwork, NetworkSettings
from tests.sim.referee import Violation, demand
from tests.support.endpoints import send_cast
from tests.unit.calls.support import Directory, InlineRunner
from tests.unit.control.rig import KILLED, Rig, role

pytestmark = [pytest.mark.looptime(noop_cycles=0), pytest.mark.may_block, pytest.mark.timeout(300)]

SEEDS = range(10)
ROLLOUTS = ["rollout-0", "rollout-1"]
HOSTS = 6
FAULTS = 4
STEP_S = 1.0
LONGEST_CUT_S = 10.0


class Schedule:
    """One job, whose faults its seed decides."""

    def __init__(self, seed):
        self._random = random.Random(seed)
        self._network = MemoryNetwork(seed, NetworkSettings(delay_s=(0.01, 0.3)))
        self._directory = Directory({"trainer": 1, "rollout": len(ROLLOUTS)})
        # The rollouts have the first host's devices, so the trainer is on one that may be lost.
        rollout = role("rollout", len(ROLLOUTS), "one", 99, accelerator=0.5, per_group=2)
        trainer = role("trainer", 1, "one", 99, accelerator=1)
        self._master = Rig(rollout, trainer, nodes=[{"devices": ["0"]} for _ in range(HOSTS)])
        self._endpoints = []
        self._tasks = []
        self._loaded = {}
        """The versions that each process of a rollout has loaded, as (attempt, step)."""
        self._sent_before_exit = []
        self.seen = Counter()

    async def play(self):
        try:
            for name in ROLLOUTS:
                await self._start_rollout(name)
            for attempt in range(FAULTS):
                await self._run_trainer(attempt)
            await asyncio.sleep(LONGEST_CUT_S + 3)
            self._check()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            for endpoint in self._endpoints:
                await endpoint.close()
        return self

    async def _start(self, name):
        """Start the process that the master wants for a worker, and tell it who is lost."""
        transport = self._network.transport(self._master.peers[name])
        role_name, _, rank = name.rpartition("-")
        endpoint = Endpoint(
            transport,
            directory=self._directory,
            role=role_name,
            rank=int(rank),
            runner=InlineRunner(),
        )
        self._tell_losses(endpoint)
        await endpoint.start()
        self._endpoints.append(endpoint)
        return endpoint

    def _tell_losses(self, endpoint):
        update = decode(self._master.ask("news", since=0), PackedUpdate)
        for peer in update.unpack().lost:
            endpoint.fence(peer)

    async def _start_rollout(self, name):
        endpoint = await self._start(name)
        loaded = self._loaded[endpoint.peer] = []
        endpoint.export("load", lambda attempt, step: loaded.append((attempt, step)))
        self._directory.started(endpoint)
        self._tasks.append(asyncio.create_task(self._follow_news(endpoint)))

    async def _follow_news(self, endpoint):
        while True:
            await asyncio.sleep(self._random.uniform(0.1, 40))
            self._tell_losses(endpoint)

    async def _run_trainer(self, attempt):
        """Run one process of the trainer, until the master has decided on its successor."""
        trainer = await self._start("trainer-0")
        sent = []
        sending = asyncio.create_task(self._send_weights(trainer, attempt, sent))
        self._tasks.append(sending)
        await asyncio.sleep(self._random.uniform(2, 5))

        now = asyncio.get_running_loop().time()
        if self._random.random() < 0.7:
            cut_s = self._random.uniform(4, LONGEST_CUT_S)
            self._network.stall(trainer.peer, until=now + cut_s)
            # Its host kills it a moment after the cable is back.
            asyncio.get_running_loop().call_later(cut_s + 2, sending.cancel)
            await asyncio.sleep(3)
            self._master.loses(self._master.machine._job.find_actor("trainer-0").node)
            self.seen["lost"] += 1
        else:
            # A process that only ends is not fenced: what it has sent is still carried out.
            await asyncio.sleep(STEP_S / 2)
            sending.cancel()
            self._master.exits("trainer-0", **KILLED)
            for endpoint in self._endpoints:
                self._tell_losses(endpoint)
            self._sent_before_exit += sent
            self.seen["exited"] += 1
            await asyncio.sleep(1)

    async def _send_weights(self, trainer, attempt, sent):
        for step in count():
            for name in ROLLOUTS:
                with suppress(RuntimeFault):
                    send_cast(trainer, name, "load", (attempt, step))
            sent.append((attempt, step))
            await asyncio.sleep(STEP_S)

    def _check(self):
        for rollout, loaded in self._loaded.items():
            for earlier, later in pairwise(loaded):
                demand(earlier < later, rollout, "loaded version", later, "after", earlier)
            missing = set(self._sent_before_exit) - set(loaded)
            demand(not missing, rollout, "refused", missing, "of a process that had only exited")


async def play_all():
    seen = Counter()
    for seed in SEEDS:
        schedule = await Schedule(seed).play()
        seen += schedule.seen
    return seen


async def test_no_rollout_goes_back_to_the_weights_of_a_lost_trainer():
    seen = await play_all()
    assert min(seen["lost"], seen["exited"]) >= 5


MUTANTS = {
    "a callee refuses nobody": (Fence.is_lost, "sender in self._lost_peers", "False"),
    "a caller names no losses": (
        Caller._send_lost_peers,
        "link.traffic_class is not TrafficClass.CONTROL",
        "False",
    ),
    "the master tells no losses": (queries.describe_layout, "if version > since]", "if False]"),
    "the master fences who has exited": (
        JobState.fence,
        "actor.live = False",
        "self.declare_lost(actor); actor.live = False",
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
async def test_a_wrong_fence_is_found(name, monkeypatch):
    function, *change = MUTANTS[name]
    monkeypatch.setattr(function, "__code__", mutated(function, *change))
    with pytest.raises(Violation):
        await play_all()
