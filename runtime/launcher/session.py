"""The launcher's talk with the agents while a job runs: assignments and commands go down, events come up.

The master decides; the launcher only tells it what nobody else can know: which link has ended. An agent whose link
ends without a last word is lost with its host.
"""

from __future__ import annotations

import asyncio
import pickle
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, NamedTuple

from runtime.base import aio
from runtime.control.failures import HOST_LOST, USAGE
from runtime.control.leader import VOTER_COUNT
from runtime.errors import ConfigError, WireError
from runtime.job import format_actor_name
from runtime.launcher.link import AgentLink
from runtime.plan.assignment import Assignment
from runtime.processes import spawn
from runtime.processes.channel import Frame, FrameKind
from runtime.processes.disks import run_in_home, run_on_disk
from runtime.processes.jobdir import remove_job_dir
from runtime.status import jobs, report
from runtime.status.outcome import decode_outcome
from runtime.status.records import JobRecord
from runtime.status.screens import describe_start

_CLEANUP_S = 3.0
_AFTER_END_S = 5.0
"""For an agent's process to exit after its last word."""
_LEAVE_S = 3.0
"""For the other agents to leave once the job has ended."""
_LAST_WORDS_S = 2.0
"""Of that, how long they wait to hear of the end from the control plane."""
_AGENT_MARGIN_S = 8.0
"""What an agent may take beyond the time that its workers were given."""
_PING_S = 1.0
_FILES_S = 2.0
"""Nobody waits longer for a home directory whose server is stuck."""


class LaunchEvent(NamedTuple):
    """Something that a job does. `kind`:

    - "begun": all hosts are there, and the workers are being started; `text` says which, and where
    - "started", "exited": the worker `name`; `text` is the cause of its end
    - "stdout", "stderr": `data` are whole lines of workers, with their prefix
    - "restarting", "message": `text` is for the user
    """

    kind: str
    text: str = ""
    name: str = ""
    data: bytes = b""


EventListener = Callable[[LaunchEvent], Awaitable[None]]
"""A host's next event waits until the listener returns: that is the backpressure on output."""


@dataclass(eq=False)
class _Host:
    """One agent, and what is known of it. `heard`: loop time of its last message; infinite for a local agent that still starts.
    `reading`: we wait for it, not for the listener. `end`: its last word. `why`: how it was lost without one."""

    rank: int
    link: AgentLink
    assignment: Assignment
    heard: float
    reading: bool = True
    end: dict[str, Any] | None = None
    why: str = ""
    detached: bool = False
    """It goes on without us."""
    done: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def name(self) -> str:
        return self.assignment.host

    def tell(self, op: str, **values: Any) -> None:
        self.link.channel.send_message(FrameKind.COMMAND, {"op": op, **values})


class LaunchSession(aio.Service):
    """One attached job. `links`, `assignments`: of the plan's hosts, in their order. `job`: its record, which the first
    agent completes."""

    def __init__(
        self,
        links: Sequence[AgentLink],
        assignments: Sequence[Assignment],
        job: JobRecord,
        listener: EventListener,
    ) -> None:
        super().__init__("session")
        now = asyncio.get_running_loop().time()
        pairs = enumerate(zip(links, assignments, strict=True))
        self._hosts = [
            _Host(rank, link, assignment, inf if link.hello is None else now)
            for rank, (link, assignment) in pairs
        ]
        self._first = self._hosts[0]
        self._assignment, self.job, self._listener = self._first.assignment, job, listener
        self._has_joined = self._assignment.node_rank < 0
        self._silence_s = self._assignment.settings.coordinator.heartbeat_timeout_ms / 1000
        self._started: set[str] = set()
        self._ours = {format_actor_name(*worker) for host in job.hosts for worker in host.ranks}
        """The workers on the hosts that we have started."""
        self._begun = self._detaching = self._draining = False
        self._restarts = 0
        self._master, self._voters = 0, [0]
        """As ranks of hosts; those beyond ours have joined. No voters: those of a new master are not known yet."""
        self._master_view = self._voters_view = 0
        self._orders: dict[object, dict[str, Any]] = {}
        """What the master was told; the next one is told again."""
        self._over = asyncio.Event()
        self._stopped: tuple[int, str] | None = None

    async def run(self) -> report.Outcome | None:
        """Until the job has ended. None: it is detached, and goes on without us. The caller closes the links."""
        async with self:
            for host in self._hosts:
                host.link.channel.send(FrameKind.JOB, pickle.dumps(host.assignment, protocol=5))
                self.spawn(self._read(host), f"agent of {host.name}")
            if self._stopped is not None:
                self.stop(*self._stopped)
            if len(self._hosts) > 1 or not self._first.link.local:
                self.spawn(self._ping(), "ping")
            await self._over.wait()
            if self._detached:
                for host in self._hosts:
                    host.link.disown()
                return None
            await self._end_others()
            await asyncio.gather(*(host.link.wait_for_exit(_AFTER_END_S) for host in self._hosts))
        outcome = self._outcome()
        await self._keep(outcome)
        return outcome

    def stop(
        self, code: int, reason: str, *, force: bool = False, grace_s: float | None = None
    ) -> None:
        """Ask the workers to stop, or kill them. The first code and reason that were given stand."""
        code, reason = self._stopped = self._stopped or (code, reason)
        if self.running and self._tasks:  # the assignments are sent
            self.order("kill" if force else "stop", reason=reason, code=code, grace_s=grace_s)
            grace_s = (grace_s or self._assignment.shutdown_timeout_s) + _AGENT_MARGIN_S
            self.spawn(self._give_up(_CLEANUP_S if force else grace_s, force), "give up")

    async def _give_up(self, after_s: float, force: bool) -> None:
        """Neither an agent nor a listener that hangs keeps a job that is to stop."""
        await asyncio.sleep(after_s)
        await asyncio.sleep(self._assignment.drain_timeout_s * (self._draining and not force))
        for host in self._hosts:
            host.link.kill()
        await asyncio.sleep(_CLEANUP_S)
        self._over.set()

    def order(self, op: str, **values: Any) -> None:
        """Send a command to the master, by its own link if we have that."""
        self._orders[op, values.get("node")] = {"op": op, **values}
        best = min(self._hosts, key=lambda host: (host.done.is_set(), host.rank != self._master))
        best.tell(op, **values)

    def _maybe_end(self) -> None:
        """End the session if the job has ended, goes on without us, or can have no master any more."""
        done = [host for host in self._hosts if host.done.is_set()]
        lost_voters = sum(host.rank in self._voters for host in done if _loss_of(host))
        if (
            self._detached
            or len(done) == len(self._hosts)
            or (self._voters and 2 * lost_voters >= len(self._voters))
            or (self._end or {}).get("decides")
        ):
            self._over.set()

    def _order_again(self) -> None:
        for values in list(self._orders.values()):
            self.order(**values)

    @property
    def _end(self) -> dict[str, Any] | None:
        """The last word that has the job's outcome, the master's by preference."""
        ends = (host.end for host in self._hosts if host.end and "outcome" in host.end)
        return max(ends, key=lambda end: bool(end.get("decides")), default=None)

    def tell(self, op: str, **values: Any) -> None:
        """Send a command to all agents."""
        for host in self._hosts:
            host.tell(op, **values)

    @property
    def _detached(self) -> bool:
        """Every agent knows that it goes on without us."""
        return (
            self._end is None
            and any(host.detached for host in self._hosts)
            and all(host.detached or host.done.is_set() for host in self._hosts)
        )

    async def _end_others(self) -> None:
        """The job has ended, or can have no master: nobody else has anything more to do."""
        others, end = [host for host in self._hosts if not host.done.is_set()], self._end
        reason = "the control plane is lost" if end is None else "the job has ended"
        gone = end.get("lost_hosts", ()) if end else ()
        # The others hear of the end by the control plane, unless it could not tell them.
        after_s = 0.0 if end is None or end.get("undecided", True) else _LAST_WORDS_S
        for host in others:
            if host.rank in gone:  # what it does when it comes back is its own business
                host.link.kill()
            host.tell("leave", reason=reason, after_s=after_s)
        waits = [self.spawn(host.done.wait(), f"end of {host.name}") for host in others]
        if waits:
            await asyncio.wait(waits, timeout=_LEAVE_S)
        for host in others:
            if not host.done.is_set():
                host.link.kill()

    # -- what the agents say ------------------------------------------------------------------

    async def _read(self, host: _Host) -> None:
        """Take what one agent says, until its link has ended."""
        clock = asyncio.get_running_loop().time
        try:
            while (frame := await host.link.channel.receive()) is not None:
                host.reading = False  # a console that is full is not the host's silence
                await self._take(host, frame)
                host.reading, host.heard = True, clock()
        except WireError as error:
            host.why = f"what came from it cannot be understood: {error}"
            host.link.kill()
        if host.end is None and not self._detached:
            self._lost(host, await host.link.wait_for_exit(_AFTER_END_S))
        host.done.set()
        self._maybe_end()

    async def _take(self, host: _Host, frame: Frame) -> None:
        if frame.kind in (FrameKind.STDOUT, FrameKind.STDERR):
            await self._listener(LaunchEvent(frame.kind.name.lower(), data=frame.body))
            return
        event = frame.unpack()
        match event["event"]:
            case "listening":
                for other in self._hosts[1:]:
                    other.tell("control", peer=event["peer"], address=event["address"])
                await self._register(event)
            # The launcher of a host that has joined knows only that host. When that becomes
            # master, its agent keeps the record of the whole job (`agent/record.py`).
            case "hosts" if not self._has_joined:
                await self._note_hosts(event)
            case "master" if event["view"] > self._master_view:
                self._master_view, self._master = event["view"], event["node"]
                if self._voters_view < event["view"]:
                    self._voters_view, self._voters = event["view"], []
                self._order_again()
            case "voters" if event["view"] >= self._voters_view and not self._has_joined:
                self._voters_view, self._voters = event["view"], event["voters"]
                self._maybe_end()
            case "begun" if not self._begun:
                self._begun = True
                self._maybe_detach()
                if not self._has_joined:  # else the job has begun long ago
                    await self._listener(LaunchEvent("begun", describe_start(self.job)))
            case "exited" | "message":
                await self._listener(
                    LaunchEvent(event["event"], event.get("text", ""), event.get("name", ""))
                )
            case "draining":
                self._draining = True
                await self._listener(LaunchEvent("message", event["text"]))
            case "started":
                self._started.add(event["name"])
                self._maybe_detach()
                await self._listener(LaunchEvent("started", name=event["name"]))
            case "detached":
                host.detached = True
                self._maybe_end()
            case "restarting":
                self._restarts += 1
                await self._listener(LaunchEvent("restarting", report.describe_restart(event)))
            case "log":
                await self._listener(
                    LaunchEvent("message", self._where(host) + event["text"].rstrip())
                )
            case "end" | "refused":
                self._ended(host, event)

    async def _register(self, event: Mapping[str, Any]) -> None:
        """Let the job be found by those who want to see or stop it."""
        if self._assignment.traceless:
            return
        first = self.job.hosts[0]._replace(
            log_dir=event["log_dir"], process=tuple(event["process"])
        )
        self.job = self.job._replace(peer=event["peer"], hosts=(first, *self.job.hosts[1:]))
        try:
            await run_in_home(partial(jobs.register, self.job), _FILES_S)
        except (ConfigError, OSError) as why:
            await self._listener(LaunchEvent("message", f"nobody else can find this job: {why}"))
        self._first.tell(
            "register", record=jobs.encode_record(self.job), written=self._first.link.local
        )

    async def _note_hosts(self, event: Mapping[str, Any]) -> None:
        """Bring the record up to date: hosts have joined or are lost, or workers have moved."""
        before = self.job
        self.job = jobs.apply_nodes(before, event["nodes"])
        self._ours = {name for name, node in event["placed"].items() if node < len(self._hosts)}
        self._maybe_detach()
        if self.job.peer and len(self.job.hosts) > len(before.hosts):
            with suppress(ConfigError, OSError):
                await run_on_disk(jobs.extend, self.job, timeout_s=_FILES_S)

    def _list_heirs(self) -> list[str]:
        """Return the hosts that have joined and may carry the job on, now that ours are gone."""
        needs_this_machine = any(host.link.local for host in self._hosts)
        if self._end is not None or needs_this_machine or len(self.job.hosts) < VOTER_COUNT:
            return []
        return [host.name for host in self.job.hosts if host.joined and not host.lost]

    async def _keep(self, outcome: report.Outcome) -> None:
        """Write the outcome down on this machine, unless the first agent has."""
        if self.job.peer and not self._list_heirs():
            with suppress(OSError):
                await run_on_disk(jobs.remember_outcome, self.job, outcome, timeout_s=_FILES_S)

    def _maybe_detach(self) -> None:
        """When all workers of the hosts that we have started run."""
        if not (self._assignment.detached and self._begun) or self._detaching or self._stopped:
            return
        if self._ours <= self._started:
            self._detaching = True
            self.tell("detach")

    def _ended(self, host: _Host, event: dict[str, Any]) -> None:
        """The last word of an agent."""
        host.end = event
        host.done.set()
        why = event.get("lost") or event.get("text")
        if why:
            self.order("gone", node=host.rank, cause=why)
        self._maybe_end()

    def _lost(self, host: _Host, exit: spawn.ExitStatus) -> None:
        """A link has ended without a last word."""
        by_guard = 128 < exit.code < 128 + signal.NSIG
        exit = spawn.ExitStatus(signal=exit.code - 128) if by_guard else exit
        how = f"was killed by {exit.cause}" if exit.signal else f"ended with {exit.cause}"
        if host.link.local or by_guard:
            host.why = host.why or f"its agent {how}"
        else:
            words = host.link.get_last_stderr_line() or "or its agent was killed"
            host.why = host.why or f"its connection {how}: {words}"
        if host.link.local:
            remove_job_dir(host.assignment.job_dir)  # its guard may have been killed, too
        host.done.set()
        self.order("gone", node=host.rank, cause=host.why)

    # -- signs of life ------------------------------------------------------------------------

    async def _ping(self) -> None:
        """Say each second that we are there, and end the links to hosts that say nothing any more.

        On a host of the job, the pipe to its agent tells of our death, so our silence means nothing: the program may be
        in a debugger."""
        vital = not any(host.link.local for host in self._hosts)
        clock = asyncio.get_running_loop().time
        last = clock()
        while True:
            now = clock()
            if now - last > 3 * _PING_S:  # it was us who did not run
                for host in self._hosts:
                    host.heard = max(host.heard, now)
            last = now
            for host in self._hosts:
                host.tell("ping", vital=vital)
                if not host.reading:
                    host.heard = now
                if now - host.heard > self._silence_s and not host.why:
                    host.why = f"no sign of life for {self._silence_s:g} s"
                    host.link.kill()
            await asyncio.sleep(_PING_S)

    # -- the end ------------------------------------------------------------------------------

    def _outcome(self) -> report.Outcome:
        folder = self.job.log_dir
        base = report.Outcome(
            0, "finished", self.job.job_id, self.job.name, log_dir=folder, restarts=self._restarts
        )
        for host in self._hosts:
            if host.end is not None and host.end["event"] == "refused" and not self._begun:
                detail = self._where(host) + host.end["text"]
                return replace(
                    base, code=USAGE, summary="could not start", detail=detail, log_dir=""
                )
        if (end := self._end) is None:
            code, words = self._stopped or (HOST_LOST, "lost a host")
            detail = _lost_words(self._hosts, self._voters)
            if heirs := self._list_heirs():
                status = f"{report.get_own_command()} status {self.job.job_id}"
                detail += f". The job may go on at {', '.join(heirs)}: `{status}` tells"
            return replace(base, code=code, summary=words, detail=detail)
        return decode_outcome(end["outcome"])

    def _where(self, host: _Host) -> str:
        return f"{host.name}: " if len(self._hosts) > 1 else ""


def _loss_of(host: _Host) -> str:
    """Why the host was lost, or refused the job; "" if neither."""
    return str(host.end.get("lost") or host.end.get("text") or "") if host.end else host.why


def _lost_words(hosts: Sequence[_Host], voters: list[int]) -> str:
    """Of a job that can have no master any more."""
    lost = (
        [host for host in hosts if host.rank in voters and _loss_of(host)]
        or [*filter(_loss_of, hosts)][:3]
        or hosts[:1]
    )
    # A host that could still report its end has usually given up only because of the others.
    lost = sorted(lost, key=lambda host: host.end is not None)
    name, why = lost[0].name, _loss_of(lost[0]) or "given up"
    if len(lost) > 1:
        causes = "; ".join(f"host {host.name}: {_loss_of(host)}" for host in lost)
        return f"QuorumLost: too many of the hosts that hold the control plane were lost at once, or this machine is cut off ({causes})"
    if len(hosts) == 1 and hosts[0].link.local:
        return f"agent of host {name} {why.removeprefix('its agent ').removeprefix('was ')}; its workers were ended"
    what = ", which held the control plane," if len(hosts) > 1 else ""
    return f"host {name}{what} was lost: {why}; its workers were ended"
