"""Be the agent for ranks that another launcher has started, such as torchrun, srun or mpirun.

This agent tells its ranks where things are, and watches them. It starts and stops nobody, and
kills a rank only if the user has asked for that in case of a hang.

Each rank gets its `WorkerSpec` as a file with mode 0600 in the job's folder, and removes the file
after reading it. So no key passes through the other launcher's store. When a rank dies, the agent
reports the cause to the control plane, so that other ranks need not guess.

The agent outlives the rank that has started it, and ends with the last rank of its host. The agent
that holds the control plane also waits for the ranks of other hosts, up to the drain timeout.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import pickle
import signal
import struct
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from runtime.agent.history import HostHistory
from runtime.agent.inspected import InspectedWorker
from runtime.agent.inspector import HostInspector
from runtime.agent.job_looks import JobInspector
from runtime.agent.messages import (
    AgentEvent,
    DrainingEvent,
    ListeningEvent,
    MessageEvent,
    ReadyEvent,
    VerdictEvent,
)
from runtime.agent.monitor import HangMonitor, MonitorOutlets
from runtime.agent.saves import Saves
from runtime.agent.session import AgentSession, ControlAccess
from runtime.agent.starting import create_arena, make_basic_spec
from runtime.base import aio, syscalls
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.membership.messages import (
    DesiredState,
    DesiredWorker,
    ListActors,
    ReportExit,
    WaitForEnd,
)
from runtime.errors import RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.jobdir import locate_arena_socket, locate_spec_file
from runtime.processes.spawn import ExitStatus
from runtime.status.event_log import EventLog
from runtime.status.progress import read_steps
from runtime.transport.unix_listener import UnixListener

logger = logging.getLogger(__name__)

_EXIT_REPORT_TIMEOUT_S = 5.0

_STAT_EXIT_CODE_INDEX = 49
"""The index of the exit code in /proc/PID/stat, counted from the field after the name."""

# These three come from linux/pidfd.h.
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO_STRUCT = struct.Struct("=Q52xi")
_PIDFD_INFO_EXIT = 8


async def run(
    assignment: Assignment,
    endpoint: Endpoint,
    send_event: Callable[[AgentEvent], None],
    wait_for_master_address: Callable[[], Awaitable[PeerAddress | None]],
) -> None:
    """Be the agent of this host until all its ranks have exited.

    `send_event` reaches the rank that has started this agent. `wait_for_master_address` returns
    None if that rank gives up first.
    """
    # SIGTERM is sent to all processes of a job. The ranks decide what follows from it.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    is_first = assignment.node_rank == 0
    master = None
    if not is_first:
        master = await wait_for_master_address()
        if master is None:
            return

    session = AgentSession(assignment, endpoint, master)
    saves = Saves(assignment.job_dir, session.client.ask, _log_event)
    history = HostHistory(assignment, endpoint, session, EventLog(), _log_event)
    ranks = AdoptedRanks(assignment, session.control, history, send_event)
    host_inspector = HostInspector(endpoint, ranks)
    job_inspector = JobInspector(endpoint, session.client, host_inspector)
    outlets = MonitorOutlets(_log_event, EventLog())
    monitor = HangMonitor(assignment, endpoint, session, job_inspector, outlets)
    async with session, saves, history, ranks, host_inspector, monitor:
        ranks.spawn(session.run(ranks), "desired state")
        if is_first:
            send_event(ListeningEvent(endpoint.peer, endpoint.address.address))
        await ranks.ended
        if is_first:
            await _wait_for_other_hosts(session, assignment.drain_timeout_s)
        await saves.drain(assignment.drain_timeout_s, of_all=is_first)


async def _wait_for_other_hosts(session: AgentSession, timeout: float) -> None:
    try:
        await session.client.ask(WaitForEnd(), timeout, quiet=True)
    except TimeoutError:
        actors = await session.client.ask(ListActors())
        running = [actor.name for actor in actors if actor.code is None]
        logger.warning("the control plane leaves %s behind", ", ".join(running))


def _log_event(event: AgentEvent) -> None:
    """Log a message for the user, since there is no launcher that would show it."""
    if isinstance(event, MessageEvent | DrainingEvent):
        logger.warning("%s", event.text)
    elif isinstance(event, VerdictEvent):
        # The log would put the box on one line.
        with suppress(OSError):
            os.write(sys.stderr.fileno(), event.box.encode(errors="backslashreplace"))


class _AdoptedRank(NamedTuple):
    """A process that another launcher has started."""

    spec: WorkerSpec
    pid: int
    pidfd: int
    """A pidfd for the process, or -1 if it was gone before one could be opened."""
    arena_slot: int


class AdoptedRanks(aio.Service):
    """Watches the ranks on this host that another launcher, such as torchrun, has started. It takes
    the place of the `Supervisor` in such a job.
    """

    def __init__(
        self,
        assignment: Assignment,
        control: ControlAccess,
        history: HostHistory,
        send_event: Callable[[AgentEvent], None],
    ) -> None:
        super().__init__("adopted ranks")
        assert assignment.embedded is not None
        self._assignment = assignment
        self._control = control
        self._history = history
        self._send_event = send_event
        self._pids = assignment.embedded.pids
        self._all_actors = assignment.embedded.actors
        local_actors = [info for info in self._all_actors if info.node_rank == assignment.node_rank]
        self._local_actors = sorted(local_actors, key=lambda info: info.local_rank)
        self._arena = create_arena(assignment, len(local_actors))
        self._arena_listener: UnixListener | None = None
        self._ranks: dict[str, _AdoptedRank] = {}
        self._exited_names: set[str] = set()
        self._adopted_at = time.monotonic()
        self._kill_causes: dict[str, str] = {}
        """By the name of a rank that this agent has killed, why it has done so."""
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the last rank has exited, and the control plane has been told."""

    def apply(self, desired: DesiredState) -> None:
        """Begin to watch the ranks, and write a `WorkerSpec` file for each. This happens when the
        master's first desired state gives the ranks their names.
        """
        if self._ranks or self.ended.done():
            return
        assert desired.layout is not None
        workers: dict[str, DesiredWorker] = {}
        for role in desired.roles.values():
            workers |= {worker.name: worker for worker in role.workers}

        for slot, (info, pid) in enumerate(zip(self._local_actors, self._pids, strict=True)):
            worker = workers[info.name]
            spec = make_basic_spec(
                self._assignment, self._control, worker, self._all_actors, desired.layout
            )
            if self._arena:
                spec = replace(spec, arena=self._arena.make_spec(slot))
            self._watch_for_exit(_AdoptedRank(spec, pid, _open_pidfd(pid), slot))
            _write_worker_spec(locate_spec_file(self._assignment.job_dir, info.local_rank), spec)
        self._send_event(ReadyEvent())

    def read_steps(self) -> dict[str, int]:
        """Return the last step that each rank has reported, by the rank's name."""
        return read_steps(rank.spec for rank in self._ranks.values())

    def list_inspected_workers(self) -> list[InspectedWorker]:
        """Return the ranks that run on this host, for the inspector."""
        return [
            InspectedWorker(rank.spec, rank.pid, self._adopted_at)
            for name, rank in self._ranks.items()
            if name not in self._exited_names
        ]

    def kill_with_cause(self, name: str, incarnation: int, cause: str, evidence: str) -> bool:
        """Kill a rank, and leave the rest to its launcher. Return False if it does not run here."""
        rank = self._ranks.get(name)
        if rank is None or rank.spec.incarnation != incarnation or name in self._exited_names:
            return False
        try:
            syscalls.pidfd_send_signal(rank.pidfd, signal.SIGKILL)
        except OSError:
            return False
        self._kill_causes[name] = cause
        # The other launcher can only report the signal.
        logger.warning("%s is killed (%s): %s", name, cause, evidence)
        return True

    async def leave(self, grace_s: float) -> None:
        """Wait until all ranks have exited, without stopping them. They go on without the control
        plane, and still need this agent's shared memory.
        """
        await asyncio.wait({self.ended})

    def _watch_for_exit(self, rank: _AdoptedRank) -> None:
        self._ranks[rank.spec.info.name] = rank
        self._history.note_start(rank.spec, rank.pid)
        loop = asyncio.get_running_loop()
        if rank.pidfd >= 0:
            loop.add_reader(rank.pidfd, self._handle_exit, rank)
        else:
            loop.call_soon(self._handle_exit, rank)

    def _handle_exit(self, rank: _AdoptedRank) -> None:
        self._exited_names.add(rank.spec.info.name)
        status = read_exit_status(rank.pid, rank.pidfd)
        if rank.pidfd >= 0:
            asyncio.get_running_loop().remove_reader(rank.pidfd)
            os.close(rank.pidfd)
        if self._arena is not None:
            self._arena.release_slot(rank.arena_slot)
        self.spawn(self._report_exit(rank, status), f"end of {rank.spec.info.name}")

    async def _report_exit(self, rank: _AdoptedRank, status: ExitStatus | None) -> None:
        """Tell the master that a rank has exited, and set `ended` if it was the last one."""
        name = rank.spec.info.name
        self._history.note_adopted_exit(rank.spec)
        await self._history.wait_until_announced()
        if status is None:
            report = ReportExit(rank.spec.peer, f"its process {rank.pid} is gone", code=-1)
        else:
            report = ReportExit(rank.spec.peer, status.cause, code=status.shell_code)
        report.cause = self._kill_causes.get(name, report.cause)
        logger.info("%s has ended: %s", name, report.cause)
        try:
            async with asyncio.timeout(_EXIT_REPORT_TIMEOUT_S):
                await self._control.ask(report)
        except (RuntimeFault, TimeoutError) as error:
            logger.info("the end of %s was not heard: %s", name, error)
        del self._ranks[name]
        if not self._ranks and not self.ended.done():
            self.ended.set_result(None)

    async def _on_start(self) -> None:
        if self._arena is not None:
            self._arena_listener = self._arena.serve(locate_arena_socket(self._assignment.job_dir))

    async def _on_close(self) -> None:
        if self._arena_listener is not None:
            self._arena_listener.close()
        loop = asyncio.get_running_loop()
        for rank in self._ranks.values():
            if rank.pidfd >= 0 and loop.remove_reader(rank.pidfd):
                os.close(rank.pidfd)


def _open_pidfd(pid: int) -> int:
    """Return a pidfd for a process, or -1 if the process is gone."""
    try:
        return syscalls.pidfd_open(pid)
    except ProcessLookupError:
        return -1


def _write_worker_spec(path: str, spec: WorkerSpec) -> None:
    with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
        pickle.dump(spec, file)


def read_exit_status(pid: int, pidfd: int) -> ExitStatus | None:
    """Return how a process that is not our child has ended, or None if that cannot be known."""
    # /proc has the status until the process's parent has reaped it.
    with suppress(OSError, IndexError):
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        if fields[0] in (b"Z", b"X"):
            return ExitStatus.from_status(int(fields[_STAT_EXIT_CODE_INDEX]))

    # After that the pidfd has it, from Linux 6.15 on.
    info = bytearray(_PIDFD_INFO_STRUCT.pack(_PIDFD_INFO_EXIT, 0))
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
    except (OSError, ValueError):
        return None
    filled_fields, status = _PIDFD_INFO_STRUCT.unpack(info)
    if not filled_fields & _PIDFD_INFO_EXIT:
        return None
    return ExitStatus.from_status(status)
