"""Give the servers of this host their ports, and watch their health from start to end.

A starting server is probed until it is ready, and the master learns of each change. From then on it
is probed now and then, and killed if it keeps failing, so that its restart policy applies. One
that gives no answer may only be busy, so that is left to the verdict on hangs.

A server that exits with 0 has failed too. Other workers have not, since they may have done their
work.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from typing import NamedTuple

import msgspec

from runtime.agent.inspection.inspected import ServerHealth
from runtime.agent.supervision.server_probe import AnnounceProbe, ProbeTarget, probe_server
from runtime.base.text.phrases import format_duration
from runtime.control.client import Ask
from runtime.control.membership.messages import ReportServerState
from runtime.errors import ResourceInsufficientError
from runtime.job import parse_actor_name
from runtime.job.servers import IP_VARIABLE, PORT_VARIABLE
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.awake import timeout_awake
from runtime.processes.ports import PortChooser, is_free

_FAILED_PROBES_BEFORE_KILL = 4
_FIRST_PROBE_INTERVAL_S = 0.05


class ProbeTiming(NamedTuple):
    """How often a server is probed, and how long that may take."""

    start_interval_s: float = 1.0
    """The longest pause between two probes of a server that is not ready yet."""
    ready_interval_s: float = 5.0
    timeout_s: float = 10.0
    first_notice_s: float = 30.0
    """When the user first hears that a server is not ready. The pauses double from then on."""


class _AssignedPort(msgspec.Struct):
    """The port of one server, which outlasts the server's process."""

    number: int
    was_ready: bool = False
    """Whether the server's last process has become ready on this port."""


class ServerPorts:
    """Gives each server a free port, and the same one after a restart, since clients keep it."""

    def __init__(self, chooser: PortChooser) -> None:
        self._chooser = chooser
        self._ports: dict[str, _AssignedPort] = {}

    def assign(self, name: str) -> int:
        """Return the port for a server's next process. Raise `ResourceInsufficientError`."""
        last = self._ports.get(name)
        # Reuse the last port if it is free. Test that with `SO_REUSEADDR` only if the server became
        # ready last time. A server that failed to start may not set that option, and closed
        # connections then block its port for a minute.
        if last is not None and is_free(last.number, reuse=last.was_ready):
            number = last.number
        else:
            number = self._choose_unassigned_port(name)
        self._ports[name] = _AssignedPort(number)
        return number

    def mark_ready(self, name: str) -> None:
        """Record that a server has proved able to listen on its port."""
        if name in self._ports:
            self._ports[name].was_ready = True

    def forget_removed_roles(self, remaining_roles: Collection[str]) -> None:
        """Free the ports of the servers whose roles are no longer part of the job."""
        for name in list(self._ports):
            if parse_actor_name(name).role not in remaining_roles:
                del self._ports[name]

    def _choose_unassigned_port(self, name: str) -> int:
        # Avoid the ports that other servers have been given. The port of a server that is still
        # loading looks free.
        taken = {port.number for other, port in self._ports.items() if other != name}
        for _ in range(2 * len(taken) + 1):
            number = self._chooser.choose()
            if number not in taken:
                return number
        raise ResourceInsufficientError(f"no free TCP port is left for {name}; see --port-range")


class ServerOutlets(NamedTuple):
    """The callbacks through which a `ServerWatch` reports and acts."""

    ask: Ask
    """Sends a request to the master."""
    warn: Callable[[str], None]
    kill: Callable[[str, str], object]
    """Kills the server, and reports that as its failure with this cause and this evidence."""
    on_ready: Callable[[], None]
    on_probe: AnnounceProbe


class ServerWatch:
    """Follows the health of one server process. Cancel `run` when the process ends."""

    def __init__(self, spec: WorkerSpec, outlets: ServerOutlets, timing: ProbeTiming) -> None:
        role = spec.job.roles[spec.info.role]
        assert role.ready is not None
        self._name = spec.info.name
        self._peer = spec.peer
        self._target = ProbeTarget(spec.env[IP_VARIABLE], int(spec.env[PORT_VARIABLE]), role.ready)
        self._ready_timeout_s = role.ready_timeout
        self._outlets = outlets
        self._timing = timing
        self._last_problem = ""
        self.health = ServerHealth()

    async def run(self) -> None:
        """Report when the server is ready. Kill it if that takes too long, or if it fails later."""
        limit = timeout_awake(self._ready_timeout_s) if self._ready_timeout_s else nullcontext()
        try:
            async with limit:
                await self._wait_until_ready()
        except TimeoutError:
            cause = f"not ready within its ready_timeout of {self._ready_timeout_s:g} s"
            self._outlets.kill(cause, self._last_problem)
            return

        self._outlets.on_ready()
        self.health.address = (self._target.ip, self._target.port)
        await self._outlets.ask(ReportServerState(self._peer, self._target.url, is_ready=True))
        problem = await self._wait_until_failing()
        self._outlets.kill(f"its health check failed {_FAILED_PROBES_BEFORE_KILL} times", problem)

    async def _wait_until_ready(self) -> None:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        notice_after_s = self._timing.first_notice_s
        interval_s = _FIRST_PROBE_INTERVAL_S
        while True:
            result = await probe_server(
                self._target, self._timing.timeout_s, self._outlets.on_probe
            )
            if result.health == "healthy":
                return
            if result.problem != self._last_problem:
                self._last_problem = result.problem
                report = ReportServerState(self._peer, self._target.url, problem=result.problem)
                await self._outlets.ask(report)

            waited_s = clock() - started_at
            if waited_s >= notice_after_s:
                notice_after_s = 2 * waited_s
                self._outlets.warn(
                    f"{self._name} is still starting after {format_duration(waited_s)}; the job "
                    f"waits for it at ${IP_VARIABLE}:${PORT_VARIABLE} ({result.problem})"
                )
            await asyncio.sleep(interval_s)
            interval_s = min(1.2 * interval_s, self._timing.start_interval_s)

    async def _wait_until_failing(self) -> str:
        """Return the server's problem once it has failed several probes, and passed none since."""
        failure_count = 0
        while True:
            await asyncio.sleep(self._timing.ready_interval_s)
            if self.health.unanswered_since is None:
                self.health.unanswered_since = time.monotonic()
            result = await probe_server(
                self._target, self._timing.timeout_s, self._outlets.on_probe
            )
            if result.health != "silent":
                self.health.unanswered_since = None
            if result.health == "healthy":
                failure_count = 0
            elif result.health == "failing":
                failure_count += 1
            if failure_count == _FAILED_PROBES_BEFORE_KILL:
                return result.problem
