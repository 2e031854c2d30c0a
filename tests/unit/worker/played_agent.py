"""A worker's thread for I/O, with an agent that the test plays."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator

import pytest

from runtime.calls import context
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.master import Master
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.service import ControlService
from runtime.job import ActorInfo
from runtime.worker.node import Node, NodeIdentity
from runtime.worker.node_thread import NodeThread
from tests.sim.network import MemoryNetwork
from tests.unit.control.cluster import ask_own, build_begin_request

AGENT = "agent-0.0000aaaa"
ME = ActorInfo("trainer-0", "trainer", 0)


class _WholeJob(Node):
    """A node with its job's control plane in the same loop: a job of one process."""

    def __init__(self) -> None:
        network = MemoryNetwork()
        control = PeerAddress(AGENT, f"mem://{AGENT}")
        super().__init__(network.transport("trainer-0.00000000"), NodeIdentity(ME, control, [ME]))
        self._agent = Endpoint(network.transport(AGENT), role="agent", rank=0)
        self._service = ControlService(self._agent, Master(ControlPlane(build_state_machines())))

    async def _on_start(self) -> None:
        await self._agent.start()
        await self._service.start()
        await ask_own(self._agent, build_begin_request([ME]))
        await super()._on_start()

    async def _on_close(self) -> None:
        await super()._on_close()
        await self._service.close()
        await self._agent.close()


@pytest.fixture(autouse=True)
def _process_as_it_was() -> Iterator[None]:
    interval, thresholds = sys.getswitchinterval(), gc.get_threshold()
    yield
    sys.setswitchinterval(interval)
    gc.set_threshold(*thresholds)
    context.install(None)
    context.start_on_first_use(None)


@pytest.fixture
def peer() -> Iterator[NodeThread]:
    peer = NodeThread(_WholeJob)
    peer.start()
    yield peer
    peer.stop()


async def _fail() -> None:
    raise KeyError("of the coroutine")
