"""Run a whole job in one process: an agent with the control plane, and workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from runtime.base.messages import decode
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.client import ControlClient
from runtime.control.master import Master
from runtime.control.membership.messages import BeginJob, ReportExit
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.service import ControlService
from runtime.job import ActorInfo
from tests.sim.network import MemoryNetwork, NetworkSettings
from tests.unit.control.rig import role

AGENT = "agent-0.00000000"


def actors(*roles: tuple[str, int]) -> list[ActorInfo]:
    """A plan: (role, how many) each."""
    return [
        ActorInfo(f"{role}-{rank}", role, rank, world_size=count)
        for role, count in roles
        for rank in range(count)
    ]


@dataclass
class Worker:
    """One process start of an actor."""

    info: ActorInfo
    incarnation: int
    peer: str
    endpoint: Endpoint
    client: ControlClient


@dataclass
class Job:
    """The agent's side, and what it can do to workers."""

    network: MemoryNetwork
    service: ControlService
    endpoint: Endpoint
    plan: Sequence[ActorInfo]
    events: list[Any] = field(default_factory=list)
    incarnations: dict[str, int] = field(default_factory=dict)

    @asynccontextmanager
    async def worker(self, name: str, *, join: bool = True) -> AsyncIterator[Worker]:
        """A started process of an actor; ends without saying so."""
        info = next(actor for actor in self.plan if actor.name == name)
        incarnation = self.incarnations[name] = self.incarnations.get(name, -1) + 1
        peer = f"{name}.{incarnation:08x}"
        endpoint = Endpoint(self.network.transport(peer), role=info.role, rank=info.rank)
        client = ControlClient(
            endpoint,
            self.endpoint.address,
            me=info,
            actors=self.plan,
        )
        endpoint.directory = client
        async with endpoint, client:
            if join:
                await client.join(endpoint.address.address)
            yield Worker(info, incarnation, peer, endpoint, client)

    async def exited(self, worker: Worker, cause: str, code: int, *, final: bool) -> None:
        """What the agent says when a worker has ended."""
        report = ReportExit(worker.peer, cause=cause, code=code, error={"final": final})
        await ask_own(self.endpoint, report)


def ask_own(endpoint, *question, **options):
    """The agent asks the control plane that it hosts."""
    client = vars(endpoint).setdefault(
        "own_client", ControlClient(endpoint, endpoint.address, me=None)
    )
    return client.ask(*question, **options)


def begin(plan: Sequence[ActorInfo]) -> dict[str, Any]:
    """The entry that starts these actors on the host "h"."""
    roles = [role(name, count, "one", 99) for name, count in Counter(a.role for a in plan).items()]
    return {
        "op": "begin",
        "settings": {},
        "nodes": [{"name": "h"}],
        "roles": roles,
        "address": "mem://agent",
    }


def build_begin_request(plan: Sequence[ActorInfo]) -> BeginJob:
    """Return `begin(plan)` as a typed request."""
    return decode(begin(plan), BeginJob)


@asynccontextmanager
async def job(
    plan: Sequence[ActorInfo],
    *,
    settings: NetworkSettings | None = None,
) -> AsyncIterator[Job]:
    """A running job with its control plane, and no worker yet."""
    network = MemoryNetwork(seed=1, settings=settings)
    events: list[Any] = []
    endpoint = Endpoint(network.transport(AGENT), role="agent", rank=0)
    service = ControlService(
        endpoint, Master(ControlPlane(build_state_machines())), on_event=events.append
    )
    async with endpoint, service:
        await ask_own(endpoint, build_begin_request(plan))
        yield Job(network, service, endpoint, plan, events)


@asynccontextmanager
async def running(
    plan: Sequence[ActorInfo], *, settings: NetworkSettings | None = None
) -> AsyncIterator[tuple[Job, list[Worker]]]:
    """A job with every actor running."""
    async with AsyncExitStack() as stack:
        made = await stack.enter_async_context(job(plan, settings=settings))
        workers = [await stack.enter_async_context(made.worker(actor.name)) for actor in plan]
        yield made, workers


def control_of(job: Job) -> PeerAddress:
    """Where the control plane is."""
    return job.endpoint.address
