"""The agent of a host whose workers somebody else has started (torchrun, srun, mpirun): it tells them where things
are and watches them.

Each rank of the host gets its `WorkerSpec` as a file in the job's folder, mode 0600, which it removes when it has
read it: by that no key goes through the outer launcher's store. A rank that dies is told to the control plane with
its cause, so that others need not guess. Nobody is started, stopped or killed here, and the end of the rank that
started this agent is not its end: it ends when the last rank of its host has gone. The one that holds the control plane
waits for the ranks of other hosts besides, at most the drain timeout.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import pickle
import signal
import struct
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from runtime.agent.saves import Saves
from runtime.agent.session import AgentSession
from runtime.agent.starting import ControlAccess, make_basic_spec
from runtime.base import aio, syscalls
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.errors import RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import spawn
from runtime.processes.jobdir import locate_arena_socket, locate_spec_file
from runtime.status.progress import read_steps
from runtime.transport.arena import ArenaTable
from runtime.transport.unix_listener import UnixListener

logger = logging.getLogger(__name__)

Notify = Callable[[dict[str, Any]], None]

_TELL_S = 5.0
_EXIT_CODE_FIELD = 49
"""Of /proc/PID/stat, counted from the one after the name."""
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO = struct.Struct("=Q52xi")
_PIDFD_INFO_EXIT = 8


async def run(
    assignment: Assignment,
    endpoint: Endpoint,
    notify: Notify,
    told_control: Callable[[], Awaitable[PeerAddress | None]],
) -> None:
    """Be the agent of this host until its ranks have gone. `notify` gets the events "listening" (of the control plane)
    and "ready"; `told_control` gives the control plane's address to the others, None where nobody will."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # sent to all of a job: its ranks decide
    is_first = assignment.node_rank == 0
    master = None if is_first else await told_control()
    if master is None and not is_first:
        return
    tie = AgentSession(assignment, endpoint, master)
    saves = Saves(assignment.job_dir, tie.client.ask, _log_event)
    async with tie, saves, Adopted(assignment, tie.control, notify) as adopted:
        adopted.spawn(tie.run(adopted), "wanted")
        if is_first:
            address = endpoint.address.address
            notify({"event": "listening", "peer": endpoint.peer, "address": address})
        await adopted.ended
        if is_first:
            await _wait_for_other_hosts(tie, assignment.drain_timeout_s)
        await saves.drain(assignment.drain_timeout_s, of_all=is_first)


async def _wait_for_other_hosts(tie: AgentSession, timeout: float) -> None:
    try:
        await tie.client.ask("membership", {"op": "end", "quiet": True}, timeout)
    except TimeoutError:
        members = await tie.client.ask("membership", {"op": "members"})
        left = [member["name"] for member in members if member["code"] is None]
        logger.warning("the control plane leaves %s behind", ", ".join(left))


def _log_event(event: Mapping[str, Any]) -> None:
    logger.warning("%s", event["text"])


class _Rank(NamedTuple):
    """A process that somebody else has started. `place`: its own in the arena."""

    spec: WorkerSpec
    pid: int
    pidfd: int
    place: int


class Adopted(aio.Service):
    """The ranks of this host. `ended` is set when the last of them has gone and the control plane knows it."""

    def __init__(self, assignment: Assignment, control: ControlAccess, notify: Notify) -> None:
        super().__init__("adopted ranks")
        assert assignment.embedded is not None
        self._assignment, self._control, self._notify = assignment, control, notify
        self._pids, self._everyone = assignment.embedded
        mine = [info for info in self._everyone if info.node_rank == assignment.node_rank]
        self._mine = sorted(mine, key=lambda info: info.local_rank)
        shared = assignment.arena if assignment.transport == "auto" else 0
        self._arena = ArenaTable.create(shared, len(mine))
        self._arena_listener: UnixListener | None = None
        self._ranks: dict[str, _Rank] = {}
        self.ended: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()

    def want(self, wanted: Mapping[str, Any]) -> None:
        """The first wanted state names the ranks' processes: watch them, and write down what each is to know."""
        if self._ranks or self.ended.done():
            return
        who = {w["name"]: w for role in wanted["roles"].values() for w in role["workers"]}
        for place, (info, pid) in enumerate(zip(self._mine, self._pids, strict=True)):
            spec = make_basic_spec(
                self._assignment,
                self._control,
                who[info.name],
                self._everyone,
                wanted["layout"],
            )
            spec = replace(spec, arena=self._arena.make_spec(place) if self._arena else None)
            self._watch(_Rank(spec, pid, _open(pid), place))
            _write(locate_spec_file(self._assignment.job_dir, info.local_rank), spec)
        self._notify({"event": "ready"})

    def steps(self) -> dict[str, int]:
        """What the ranks here have reported, by name."""
        return read_steps(rank.spec for rank in self._ranks.values())

    async def leave(self, grace_s: float) -> None:
        """The control plane is lost: the ranks go on without it, and so does this agent, for the arena."""
        await asyncio.wait({self.ended})

    # -- their ends ---------------------------------------------------------------------------

    def _watch(self, rank: _Rank) -> None:
        self._ranks[rank.spec.info.name] = rank
        loop = asyncio.get_running_loop()
        if rank.pidfd >= 0:
            loop.add_reader(rank.pidfd, self._gone, rank)
        else:
            loop.call_soon(self._gone, rank)

    def _gone(self, rank: _Rank) -> None:
        exit = read_exit_status(rank.pid, rank.pidfd)
        if rank.pidfd >= 0:
            asyncio.get_running_loop().remove_reader(rank.pidfd)
            os.close(rank.pidfd)
        if self._arena is not None:
            self._arena.release_slot(rank.place)
        self.spawn(self._tell(rank, exit), f"end of {rank.spec.info.name}")

    async def _tell(self, rank: _Rank, exit: spawn.ExitStatus | None) -> None:
        spec = rank.spec
        name, code = spec.info.name, exit.shell_code if exit else -1
        cause = exit.cause if exit else f"its process {rank.pid} is gone"
        logger.info("%s has ended: %s", name, cause)
        try:
            async with asyncio.timeout(_TELL_S):
                told = {"op": "exited", "peer": spec.peer, "cause": cause, "code": code}
                await self._control.ask("membership", told)
        except (RuntimeFault, TimeoutError) as error:
            logger.info("the end of %s was not heard: %s", name, error)
        del self._ranks[name]
        if not self._ranks and not self.ended.done():
            self.ended.set_result({})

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


def _open(pid: int) -> int:
    """-1 when it has gone by now."""
    try:
        return syscalls.pidfd_open(pid)
    except ProcessLookupError:
        return -1


def _write(path: str, spec: WorkerSpec) -> None:
    with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
        pickle.dump(spec, file)


def read_exit_status(pid: int, pidfd: int) -> spawn.ExitStatus | None:
    """How somebody else's child ended. Until its parent has collected it, /proc says it, afterwards the kernel
    from 6.15 on by its pidfd; None where neither does."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        if fields[0] in (b"Z", b"X"):
            return spawn.ExitStatus.from_status(int(fields[_EXIT_CODE_FIELD]))
    except (OSError, IndexError):
        pass
    info = bytearray(_PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
    except (OSError, ValueError):
        return None
    mask, status = _PIDFD_INFO.unpack(info)
    return spawn.ExitStatus.from_status(status) if mask & _PIDFD_INFO_EXIT else None
