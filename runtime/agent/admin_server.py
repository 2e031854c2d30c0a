"""What an agent answers at the door (`status/admin.py`): a unix socket in the job's private folder.

Questions:

    status{}               the job as the control plane knows it, and the processes of each host
    nodes{}                its hosts only
    stop{reason, force}    end the job
    restart{role}          start all workers of a role anew (None: of all)
    welcome{}              what a host needs to join the job
    attach{host, owner}    make the visitor an actor until it hangs up; gives its `WorkerSpec`, pickled
"""

from __future__ import annotations

import asyncio
import os
import pickle
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

from runtime.agent.starting import ControlAccess, make_basic_spec
from runtime.agent.supervisor import Supervisor
from runtime.base import aio
from runtime.base.version import UNSTATED, VERSION, describe_mismatch
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.failures import STOPPED
from runtime.errors import MisuseError, RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.plan.planning import list_actors
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.channel import Channel, FrameKind
from runtime.processes.jobdir import locate_admin_socket
from runtime.processes.ports import PortReservations

_ANSWER_S = 2.0


class Views(aio.Service):
    """Serves the socket, one question of a visitor after the other."""

    def __init__(
        self,
        endpoint: Endpoint,
        assignment: Assignment,
        control: ControlAccess,
        supervisor: Supervisor,
        voters: Callable[[], list[str]],
    ) -> None:
        super().__init__("views")
        self._endpoint, self._assignment, self._ask = endpoint, assignment, control.ask
        self._supervisor, self._voters = supervisor, voters
        self._control = control
        self._server: asyncio.Server | None = None
        self._ports = PortReservations()
        for method in (
            self._processes,
            self._status,
            supervisor.last_lines,
            self._ports.reserve,
            self._ports.release,
        ):
            endpoint.export(f"agent.{method.__name__.lstrip('_')}", method)

    async def _on_start(self) -> None:
        def visited(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if self.running:
                self.spawn(self._visit(Channel(reader, writer.transport, writer)), "visit")

        self._server = await asyncio.start_unix_server(
            visited, locate_admin_socket(self._assignment.job_dir)
        )

    async def _on_close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _visit(self, channel: Channel) -> None:
        async with AsyncExitStack() as visit:
            visit.push_async_callback(channel.close)
            try:
                while (frame := await channel.receive()) is not None:
                    channel.send_message(FrameKind.EVENT, await self._answer(frame.unpack(), visit))
            except Exception as error:  # noqa: BLE001 - it ends this visit, not the agent
                channel.send_message(FrameKind.EVENT, {"problem": str(error) or repr(error)})

    async def _answer(self, question: Mapping[str, Any], visit: AsyncExitStack) -> dict[str, Any]:
        version = question.get("version", UNSTATED)
        if version != VERSION and question["op"] != "stop":
            job = f"job {self._assignment.job_id} on {self._assignment.host}"
            raise MisuseError(describe_mismatch("this program", version, job))
        match question["op"]:
            case "status":
                return await self._status()
            case "nodes":
                return {"nodes": (await self._ask("membership", {"op": "status"}))["nodes"]}
            case "stop":
                op = "kill" if question["force"] else "stop"
                nodes = (await self._ask("membership", {"op": "status"}))["nodes"]
                await self._ask(
                    "membership", {"op": op, "reason": question["reason"], "code": STOPPED}
                )
                return {
                    "lost": [number for number, node in enumerate(nodes) if node["state"] == "lost"]
                }
            case "restart":
                await self._ask("membership", {"op": "restart", "role": question["role"]})
            case "welcome":
                return welcome(self._assignment, self._control, self._assignment.env)
            case "attach":
                spec = await self._attach(question["host"], question["owner"])
                visit.push_async_callback(self._left, spec)
                return {"spec": pickle.dumps(spec)}
            case op:
                raise MisuseError(f"the agent knows no question {op!r}")
        return {}

    async def _attach(self, host: str, owner: bool) -> WorkerSpec:
        who = await self._ask("membership", {"op": "attach", "host": host, "owner": owner})
        actors = list_actors(self._assignment.job, who["layout"]["roles"])
        spec = make_basic_spec(self._assignment, self._control, who, actors, who["layout"])
        arena = self._supervisor.arena
        return replace(spec, arena=arena.claim_slot() if arena else None)

    async def _left(self, spec: WorkerSpec) -> None:
        if self._supervisor.arena and spec.arena:
            self._supervisor.arena.release_slot(spec.arena[1])
        if self.running:
            with suppress(RuntimeFault):
                await self._ask(
                    "membership",
                    {"op": "exited", "peer": spec.peer, "cause": "its program has left"},
                )

    async def _status(self) -> dict[str, Any]:
        nodes = (await self._ask("membership", {"op": "status"}))["nodes"]
        others = [node for node in nodes if node["state"] == "up"]
        hosts = dict(await asyncio.gather(*map(self._processes_of, others)))
        of_master = hosts.get(self._control.address.host)
        return {
            "voters": of_master["voters"] if isinstance(of_master, dict) else [],
            **await self._ask("master", {"op": "heard"}),
            **await self._ask("membership", {"op": "status"}),
            "hosts": hosts,
            "master": self._control.address.peer,
        }

    async def _processes(self) -> dict[str, Any]:
        return {"pid": os.getpid(), "workers": self._supervisor.workers(), "voters": self._voters()}

    async def _processes_of(self, node: Mapping[str, Any]) -> tuple[str, Any]:
        there = PeerAddress(node["agent"], node["address"], "@agent", host=node["name"])
        try:
            found = await self._endpoint.call(there, "agent.processes", timeout=_ANSWER_S)
        except RuntimeFault:
            found = f"the agent of {there.host} does not answer"
        return there.host, found


def welcome(
    assignment: Assignment, control: ControlAccess, env: Mapping[str, str]
) -> dict[str, Any]:
    """For a host that joins: the first host's versions, and the pickled assignment that it starts from."""
    common = replace(
        assignment, node_rank=-1, control=(control.address.peer, control.address.address), env=env,
        first_host=control.address.host, entry={}, stdin={}, ports=(), mask=None, endpoint=None, detached=False, clock_ahead_s=0.0,
    )  # fmt: skip
    return {
        "hello": assignment.hello,
        "slots": assignment.slots,
        "assignment": pickle.dumps(common, protocol=5),
    }
