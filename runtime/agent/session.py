"""An agent's tie to the control plane, whichever agent is its master.

It hands the wanted state of its host to a `Supervisor`, and it beats. When that is refused, or not answered for the
heartbeat timeout, it ends its workers, for the job goes on without it or not at all.
It also takes the notices of other agents' deaths (`death_notice.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from runtime.agent import death_notice
from runtime.agent.starting import Ask, ControlAccess
from runtime.base.aio import Service
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.client import ControlClient
from runtime.control.failures import HOST_LOST, STOPPED
from runtime.control.leader import VOTER_COUNT
from runtime.control.master import Master
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.replica import ELECTION_S, Replica
from runtime.control.service import ControlService
from runtime.errors import Closed, MisuseError, PeerLostError, RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.processes import lease
from runtime.status.outcome import list_failures

logger = logging.getLogger(__name__)

_LEAVE_GRACE_S = 2.0
"""Short: the job may be starting these workers elsewhere by now."""
_LAST_WORD_S = 0.7
_END_S = 1.0
_OTHERS_S = 2.5
_THAWED_S = 1.5
_FIRST_NODES_HEAD_START_S = 1.0


class Hands(Protocol):
    """What is needed of a `Supervisor`, or of what stands in its place."""

    ended: asyncio.Future[dict[str, Any]]

    def want(self, wanted: Mapping[str, Any]) -> None: ...

    async def leave(self, grace_s: float) -> None: ...

    def steps(self) -> Mapping[str, int]:
        """How far the workers here are, by name."""
        ...


async def _follow(ask: Ask, node: int, want: Callable[[Mapping[str, Any]], None]) -> None:
    """Hand on each wanted state of a node, until the job has ended."""
    wanted = {"version": 0, "end": None}
    while wanted["end"] is None:
        with suppress(PeerLostError):  # the heartbeat decides when the plane is lost
            wanted = await ask(
                "membership",
                {"op": "wanted", "node": node, "since": wanted["version"], "quiet": True},
            )
            want(wanted)


def _known_here(end: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [failure for failure in list_failures(end) if failure.get("log_dir")]


class AgentSession(Service):
    """`first`: the job's master, unless the job begins here. `emitted` gets the plane's events while this is the master."""

    def __init__(
        self,
        assignment: Assignment,
        endpoint: Endpoint,
        first: PeerAddress | None,
        emitted: Callable[[Mapping[str, Any]], object] = lambda event: None,
    ) -> None:
        super().__init__("tie")
        self._assignment, self._emitted = assignment, emitted
        self._address = endpoint.address.address
        beat = assignment.settings.coordinator
        self._limit = beat.heartbeat_timeout_ms / 1000
        can_move = self._can_move = assignment.address and not assignment.embedded
        self._election_s = min(ELECTION_S, self._limit / 2)
        master = Master(ControlPlane(build_state_machines(assignment.job.driver_role)), self._limit)
        self._replica = Replica(
            endpoint.peer,
            master,
            self._election_s if can_move else None,
            first=first is None,
        )
        self._service = ControlService(
            endpoint,
            self._replica,
            on_emit=self._note,
            heartbeat_interval=beat.heartbeat_interval_ms / 1000,
        )
        self.client = ControlClient(
            endpoint,
            first or endpoint.address._replace(host=assignment.host),
            me=None,
            unreachable_timeout=self._limit,
        )
        self.control = ControlAccess(
            lambda: self.client.address,
            self.ask,
            (endpoint.peer, self._address, self._limit) if can_move else None,
        )
        self._node = assignment.node_rank
        self._cut_off = asyncio.Event()
        self._directed = asyncio.Event()
        """A wanted state has come."""
        self._may_report = asyncio.Event()
        """Cleared while workers may be ending because their host does."""
        self._may_report.set()
        self._moved = asyncio.Event()
        self._answered = 0.0
        """When the last heartbeat that was answered was sent."""
        self._was_answered = asyncio.Event()
        self._dead_agents: dict[str, str] = {}
        """The cause of each death that a guard has told of. A voter keeps it until it is master."""
        self._why = ""
        """Why this host is out of the job; the first reason stays."""
        self._stopping = False
        self._supervisor: Hands
        endpoint.export("control.master", self._next_master)
        endpoint.export(death_notice.METHOD, self._agent_died)

    @property
    def is_master(self) -> bool:
        return self._replica.leader is not None

    def voters(self) -> list[str]:
        """As far as this agent knows; the master's list counts."""
        return self._replica.voters

    @property
    def is_doubtful(self) -> bool:
        """Whether the job may go on elsewhere though this master ends: a majority has not confirmed that it stops."""
        return not (self._is_alone or self._stopping)

    def draft_death_notice(self) -> death_notice.Notice:
        """Say who must hear of it if this agent dies now: the master and who may succeed it."""
        me = self._replica.me
        agents = self._replica.master.plane.agents
        ends_job = self._is_alone and len(agents) < VOTER_COUNT
        peers = list(agents) if ends_job else self._replica.voters
        known = {peer: self._service.get_agent_address(peer) for peer in peers}
        known[self.client.address.peer] = self.client.address
        recipients = [agent for agent in known.values() if agent.address and agent.peer != me]
        return death_notice.Notice(me, recipients, ends_job)

    async def _agent_died(self, agent: str, cause: str, ends_job: bool) -> None:
        if ends_job:
            self._lose(cause)
        else:
            self._dead_agents[agent] = cause
            self._declare_dead_agents()

    def _declare_dead_agents(self) -> None:
        """As the master, declare the hosts lost whose agents are known to be dead."""
        if not self.is_master:
            return
        for agent, cause in self._dead_agents.items():
            about = self._replica.master.plane.agents.get(agent)
            if about is not None:
                gone = {"op": "gone", "node": about.node, "cause": cause}
                self.spawn(self.ask("membership", gone), "dead agent")

    async def _on_start(self) -> None:
        await self._service.start()
        self.serve(self._service.wait(), "plane")

    async def _on_close(self) -> None:
        await self._service.close()

    def _note(self, event: Mapping[str, Any]) -> None:
        was_master = self.client.address.peer == self._replica.me
        if event["kind"] == "master" and self.client.switch_master(
            event["view"], self._service.get_agent_address(event["peer"])
        ):
            if not was_master:
                # Its new lease began with the election, however late it hears of that.
                now = asyncio.get_running_loop().time()
                self._answered = min(now, self._answered + self._election_s)
            self._moved.set()
            self._moved = asyncio.Event()
            if self.is_master:
                self.spawn(self.ask("membership", {"op": "moved"}), "moved")
                self._declare_dead_agents()
            self._emitted({**event, "node": self.client.address.rank})
        elif event["kind"] == "voters":
            self._emitted(
                {
                    **event,
                    "voters": [
                        self._service.get_agent_address(peer).rank for peer in event["voters"]
                    ],
                }
            )
        elif event["kind"] == "lost" and event["peer"] == self._replica.me and self._is_alone:
            # It sends no heartbeat that could be refused.
            self._lose(f"it was declared lost ({event['cause']})")
        elif event["kind"] != "master":
            self._emitted(event)

    async def _next_master(self, view: int) -> list[Any]:
        while self.client.view <= view:
            await self._moved.wait()
        return [self.client.view, *self.client.address]

    async def ask(self, machine: str, message: Mapping[str, Any]) -> Any:
        """As `ControlClient.ask`. Does not return where this agent is cut off: it ends by that."""
        if message.get("op") == "exited":
            await self._may_report.wait()
        try:
            return await self.client.ask(machine, message)
        except (PeerLostError, MisuseError, Closed) as error:
            self._lose(f"{message.get('op')}: {error.reason}")
            await asyncio.Event().wait()

    async def run(self, supervisor: Hands) -> None:
        """Begin the job or report to it, and have `supervisor` do this host's part."""
        self._supervisor, self._service.steps = supervisor, supervisor.steps
        entry = self._assignment.entry
        self.spawn(self._end_cut_off(), "cut off")
        where = {"address": self._address, "ip": self._assignment.address}
        if self._node == 0:
            await self.ask("membership", {"op": "begin", **entry, **where})
        else:
            # A new master tells only the agents that it knows, and a deposed one does not answer.
            following = self.spawn(self.client.follow_master(self.client.address), "master")
            self._node = await self.ask(
                "membership", {"op": "agent", "node": self._node, "joins": entry, **where}
            )
            following.cancel()
            if self._assignment.node_rank < 0:
                self._emitted({"kind": "joined"})
        self.serve(self._beat(), "heartbeat")
        try:
            await _follow(self.client.ask, self._node, self._want)
        except RuntimeFault as error:
            self._lose(error.reason)

    def _want(self, wanted: Mapping[str, Any]) -> None:
        self._supervisor.want(wanted)
        self._stopping = wanted["code"] is not None
        if self._stopping:
            self._may_report.set()
        self._directed.set()

    async def last_word(self, end: Mapping[str, Any]) -> dict[str, Any]:
        """The job's end. The master waits for what the other hosts know of its failures."""
        if "undecided" in end:
            return dict(end)
        if not self.is_master:
            await self._tell("gone", {"failures": _known_here(end)})
            return dict(end)
        for alone in (True, False):
            with suppress(RuntimeFault):
                return {
                    **await self.client.ask("membership", {"op": "end", "alone": alone}, _OTHERS_S),
                    "added": _known_here(end),
                }
        return dict(end)

    async def command(self, message: Mapping[str, Any]) -> None:
        has_joined = self._assignment.node_rank < 0
        if message["op"] == "leave":
            await asyncio.wait({self._supervisor.ended}, timeout=message["after_s"])
            await self._leave(message["reason"], 0.0)
        elif message["op"] in ("stop", "kill") and has_joined and not self._is_alone:
            self.spawn(self._withdraw(message), "withdraw")
        elif message["op"] in ("stop", "kill", "hold", "gone"):
            asking = self.spawn(self.ask("membership", message), "command")
            await asyncio.wait({asking}, timeout=0.1)  # no longer: there may be an election

    async def _withdraw(self, message: Mapping[str, Any]) -> None:
        """Take this host out of the job, which goes on."""
        if message["op"] == "stop" and message["code"] == STOPPED:
            # Kubernetes signals all pods of a job at once. Then the master's order of stops holds.
            await asyncio.sleep(_FIRST_NODES_HEAD_START_S)
            if self._stopping:
                return
        grace_s = message.get("grace_s") or self._assignment.shutdown_timeout_s
        self.spawn(self._tell("leaving", {"grace_s": grace_s}), "leaving")
        await self._supervisor.leave(grace_s * (message["op"] == "stop"))
        self._why = message["reason"]  # to be refused from now on is no news
        await self._tell("gone", {"cause": message["reason"]})
        if len(self._replica.voters) > 1:
            await asyncio.sleep(_LAST_WORD_S)  # until it is replaced: another voter may leave, too
        await self._leave(f"is left by this host, {message['reason']}", 0.0, code=message["code"])

    async def launcher_gone(self, reason: str, others_s: float) -> None:
        """The master ends the job then, any other agent its own part."""
        if not self.is_master or self._assignment.node_rank < 0:
            return await self._resign(reason, others_s)
        if len(self._replica.voters) > 1:
            # A launcher that lives has another agent declare this host lost meanwhile.
            await asyncio.sleep(_LAST_WORD_S)
        await self._end_job(reason)

    async def terminated(self, reason: str, others_s: float) -> None:
        """This agent is to end. The job goes on if it can.

        A host that shuts down signals the workers, too: they are lost with it, and have neither failed nor finished."""
        if not (self._is_alone or self._stopping):
            self._may_report.clear()
        # Who ends all processes of a job signals the launcher, too: its word goes first.
        await asyncio.sleep(others_s)
        if self._stopping:
            return  # The workers keep the time that this stop gives them.
        await (self._end_job(reason) if self._is_alone else self._resign(reason, others_s))

    @property
    def _is_alone(self) -> bool:
        return self.is_master and len(self._replica.voters) == 1

    async def _end_job(self, reason: str) -> None:
        for op, seconds in (("stop", _LEAVE_GRACE_S), ("kill", _END_S)):
            self.spawn(self.ask("membership", {"op": op, "code": HOST_LOST, "reason": reason}), op)
            await asyncio.sleep(seconds)
        await self._leave(reason, 0.0)  # some host cannot be reached: that is not waited for

    async def _resign(self, reason: str, others_s: float) -> None:
        """The launcher may know better why, and has `others_s` seconds to say so."""
        lost = f"its agent: {reason}"
        clock = asyncio.get_running_loop().time
        until = clock() + others_s + _LAST_WORD_S
        self._directed.clear()
        told = self.spawn(self._tell_lost(lost, others_s), "last word")
        await self._supervisor.leave(_LEAVE_GRACE_S)
        over: list[asyncio.Future[Any]] = [told, self._supervisor.ended]
        await asyncio.wait(over, timeout=until - clock(), return_when=asyncio.FIRST_COMPLETED)
        await self._leave(reason, 0.0, lost=lost)

    async def _tell_lost(self, cause: str, others_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(others_s):
                await self._directed.wait()  # by now the master knows why, or has lost it, too
        await self._tell("gone", {"cause": cause})

    async def _tell(self, op: str, words: Mapping[str, Any]) -> None:
        with suppress(RuntimeFault, TimeoutError):
            async with asyncio.timeout(_LAST_WORD_S):
                if self._node >= 0:  # else it has not joined yet
                    await self.client.ask("membership", {"op": op, "node": self._node, **words})

    async def _leave(self, reason: str, grace_s: float, **more: Any) -> None:
        ended = self._supervisor.ended
        if not ended.done():
            await self._supervisor.leave(grace_s)
        if not ended.done():
            end = {"code": HOST_LOST, "reason": reason, "first": None, "others": []}
            ended.set_result(end | {"undecided": True} | more)

    # -- the heartbeat ------------------------------------------------------------------------

    async def wait_for_lease(self) -> float:
        """Wait for the next answer to a heartbeat. Return the end of this host's `lease`.

        It lasts for half the timeout only, since a launcher counts a host's silence on its own.
        """
        await self._was_answered.wait()
        self._was_answered.clear()
        # In this order, a freeze between the two readings can only shorten the lease.
        now = lease.read_clock()
        age_s = asyncio.get_running_loop().time() - self._answered
        return now - age_s + self._limit / 2

    async def _beat(self) -> None:
        """Until it is refused, or unanswered for too long. One at a time: each is repeated until then.

        The lease counts from the sending, so it ends here before it does at the master, which counts from the arrival.
        A host that stood still for that long has a moment to find out what it has missed.
        """
        beat = self._assignment.settings.coordinator
        limit, clock = self._limit, asyncio.get_running_loop().time
        self._answered, agents = clock(), 0
        while True:
            sent = clock()
            try:
                async with asyncio.timeout_at(max(self._answered + limit, sent + _THAWED_S)):
                    if not self._is_alone:
                        told = await self.client.ask(
                            "master",
                            {"op": "heartbeat", "steps": self._supervisor.steps(), "quiet": True},
                        )
                        agents = told["agents"]
                self._answered = max(self._answered, sent)
                self._was_answered.set()
            except TimeoutError:
                if clock() >= self._answered + limit:
                    moves = self._can_move and max(agents, len(self._replica.voters)) >= VOTER_COUNT
                    no_majority = "; QuorumLost, unless only this host is cut off" if moves else ""
                    self._lose(f"its heartbeat was not answered for {limit:g} s{no_majority}")
            except MisuseError as refusal:
                self._cut(f"{self._assignment.host} is out of the job: {refusal.reason}")
            except RuntimeFault as error:
                self._lose(f"its heartbeat was not taken: {error.reason}")
            await asyncio.sleep(sent + beat.heartbeat_interval_ms / 1000 - clock())

    def _lose(self, why: str) -> None:
        first = self.client.address.host or self._assignment.first_host
        what = "its place as master" if self.is_master else f"the control plane on {first}"
        self._cut(f"{self._assignment.host} lost {what}: {why}")

    def _cut(self, why: str) -> None:
        """End this host's part in the job, unless it is ending for another reason."""
        if not self._why:
            self._why = why
            self._cut_off.set()

    async def _end_cut_off(self) -> None:
        await self._cut_off.wait()
        if not self._supervisor.ended.done():  # else the plane has ended as it was to
            logger.error("%s", self._why)
        await self._leave(self._why, 0.0, lost=self._why)
