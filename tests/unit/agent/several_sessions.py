"""The sessions of several agents in one process, with supervisors that start no worker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from runtime.agent.session import AgentSession
from runtime.calls.endpoint import Endpoint
from runtime.config import Config, CoordinatorConfig
from runtime.control.membership.messages import (
    DesiredRole,
    DesiredState,
    DesiredWorker,
    JobEnd,
    ReportExit,
)
from runtime.control.state_machine import Event
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerOptions
from tests.sim.network import MemoryNetwork
from tests.unit.control.rig import spread

TIMEOUT_S = 5.0
"""The heartbeat timeout."""


class Instruction(NamedTuple):
    """What one desired state says about the only worker of a host."""

    action: str
    worker: DesiredWorker
    role: DesiredRole


class FakeSupervisor:
    """A supervisor without workers, which records what it is told."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.told: list[Instruction] = []
        self.left: list[float] = []
        self.ended: asyncio.Future[JobEnd] = asyncio.get_running_loop().create_future()

    def apply(self, desired: DesiredState) -> None:
        for role in desired.roles.values():
            (worker,) = role.workers
            self.told.append(Instruction(worker.desired.replace("run", "start"), worker, role))
        end = desired.end and desired.end.unpack()
        if end is not None and not self.ended.done():
            if end.first is not None and end.first.name == f"w-{self.rank}":
                end.first = replace(end.first, log_dir=f"/on/host/{self.rank}")
            self.ended.set_result(end)

    async def leave(self, grace_s: float) -> None:
        self.left.append(grace_s)

    def read_steps(self) -> Mapping[str, int]:
        return {f"w-{self.rank}": 10 + self.rank}

    def ops(self) -> list[str]:
        return [instruction.action for instruction in self.told]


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
        WorkerOptions(),
        node_rank=rank,
        first_host="h1",
        **more,
    )


class Several:
    """The agents of several hosts: the first one, and its followers."""

    def __init__(self, hosts: int, policy: str = "gang") -> None:
        self.network = MemoryNetwork(seed=1)
        self.assignments = [_assignment(rank, hosts, policy) for rank in range(hosts)]
        self.supervisors = [FakeSupervisor(rank) for rank in range(hosts)]
        self.peers = [f"@agent-{rank}.x" for rank in range(hosts)]
        self.followers: dict[int, AgentSession] = {}
        self.events: list[Event] = []
        """What the launcher is told."""
        self.cut_offs: list[str] = []
        """What the followers have put into the job's history."""
        self.first: AgentSession

    @asynccontextmanager
    async def running(self, *ranks: int, apart: bool = False) -> AsyncIterator[None]:
        """Run the first agent and the followers `ranks`. If `apart`, they cannot reach it."""
        async with AsyncExitStack() as stack:
            endpoint = await stack.enter_async_context(self._endpoint(0))
            self.first = AgentSession(self.assignments[0], endpoint, None, self.events.append)
            await stack.enter_async_context(self.first)
            self.first.spawn(self.first.run(self.supervisors[0]), "run")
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
            self.assignments[rank], endpoint, control.address, log_cut_off=self.cut_offs.append
        )
        await stack.enter_async_context(follower)
        follower.spawn(follower.run(self.supervisors[rank]), "run")

    async def exits(self, rank: int, **how: Any) -> None:
        """Report that the worker of that host has exited."""
        told = self.supervisors[rank].told[-1]
        fields = {"stopped": told.action != "start", **how}
        ask = self.followers[rank].ask if rank else self.first.ask
        await ask(ReportExit(told.worker.peer, **fields))
        await asyncio.sleep(0.01)

    def part(self, rank: int) -> None:
        self.network.part([self.peers[rank]], [self.peers[0]])


class Replicated(Several):
    """Agents that replicate the control plane, so that the master can move."""

    def __init__(self, hosts):
        super().__init__(hosts)
        settings = Config(CoordinatorConfig(1000, 10_000))
        self.assignments = [replace(a, address="x", settings=settings) for a in self.assignments]
        self.assignments[0].entry["roles"][0]["nnodes"] = [1, hosts]

    def cut(self, rank):
        self.network.part([self.peers[rank]], list(set(self.peers) - {self.peers[rank]}))
