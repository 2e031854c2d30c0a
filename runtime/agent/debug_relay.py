"""Pass the requests of `peer-runtime debug` on to the workers of all hosts."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec import DecodeError, msgpack

from runtime.agent.inspection.inspected import WorkerSupervisor
from runtime.agent.inspection.watcher_client import exchange
from runtime.base.messages import decode, encode
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.client import Ask
from runtime.control.membership.messages import GetMembershipStatus
from runtime.control.membership.records import JobNode
from runtime.errors import RuntimeFault
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.jobdir import locate_worker_file
from runtime.status.debug_protocol import ConsoleQuery, ConsoleView, DebugAnswer, DebugRequest

_METHOD = "agent.debug"
_WORKER_TIMEOUT_S = 1.5
_HOST_TIMEOUT_S = 4.0


class DebugRelay:
    """Asks the agent of each host, which asks its own workers through their unix sockets."""

    def __init__(self, endpoint: Endpoint, supervisor: WorkerSupervisor, ask_master: Ask) -> None:
        self._ask_master = ask_master
        self._endpoint = endpoint
        self._supervisor = supervisor
        endpoint.export(_METHOD, self._ask_own_workers)

    async def ask(self, request: DebugRequest) -> DebugAnswer:
        """Return the views of the workers on all hosts that are up."""
        views: dict[str, ConsoleView | None] = {}
        silent_hosts = []
        arguments = (encode(request),)

        async def ask_host(node: JobNode) -> None:
            agent = PeerAddress(node.agent, node.address, "@agent", host=node.name)
            try:
                data = await self._endpoint.call(agent, _METHOD, arguments, timeout=_HOST_TIMEOUT_S)
            except RuntimeFault:
                silent_hosts.append(node.name)
            else:
                views.update(decode(data, DebugAnswer).views)

        status = await self._ask_master(GetMembershipStatus())
        await asyncio.gather(*(ask_host(node) for node in status.nodes if node.state == "up"))
        return DebugAnswer(views, silent_hosts, status.aliases)

    async def _ask_own_workers(self, data: object) -> Any:
        """Return the encoded `DebugAnswer` of this host."""
        queries = decode(data, DebugRequest).queries
        views: dict[str, ConsoleView | None] = {}

        async def ask_worker(spec: WorkerSpec) -> None:
            name = spec.info.name
            question = msgpack.encode(queries.get(name, ConsoleQuery()))
            try:
                async with asyncio.timeout(_WORKER_TIMEOUT_S):
                    answer = await exchange(locate_worker_file(spec.address, "pdb"), question)
                views[name] = msgpack.decode(answer, type=ConsoleView)
            except (FileNotFoundError, ConnectionRefusedError):
                pass  # The worker has never stopped in the debugger, or has just ended.
            except (OSError, DecodeError):
                # The worker gives no answer. A debugger command may hold its GIL for minutes.
                views[name] = None

        workers = self._supervisor.list_inspected_workers()
        await asyncio.gather(*(ask_worker(worker.spec) for worker in workers))
        return encode(DebugAnswer(views))
