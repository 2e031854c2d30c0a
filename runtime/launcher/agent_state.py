"""Tracks what the launcher knows of each agent, and explains the loss of agents to the user."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from runtime.agent.messages import EndEvent, JobCommand, RefusedEvent
from runtime.control.quorum import QUORUM_LOSS_ADVICE
from runtime.launcher.connections.link import AgentLink
from runtime.plan.assignment import Assignment
from runtime.processes import spawn
from runtime.processes.channel import FrameKind

_MAX_HOSTS_IN_MESSAGE = 3


class AgentState(msgspec.Struct, eq=False):
    """The launcher's view of one agent during a session."""

    node: int
    """The index of the agent's host in the plan."""
    link: AgentLink
    assignment: Assignment
    last_message_at: float
    """The event loop's time at which the agent's last frame arrived.

    It is infinite while a local agent is still starting.
    """
    is_awaited: bool = True
    """Whether the launcher is waiting for the agent's next frame, and is not still handling the
    last one.
    """
    output_bytes: int = 0
    """The size of all frames of output that have come from the agent."""
    confirmed_bytes: int = 0
    """The part of `output_bytes` that an `OutputTakenCommand` has confirmed, or is about to."""
    final_report: EndEvent | RefusedEvent | None = None
    link_failure: str = ""
    """Why the link to the agent has ended, or was given up, without a final report."""
    is_detached: bool = False
    """Whether the agent has confirmed that it goes on without the launcher."""
    done: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    """This is set when the agent has sent its final report, or when its link has ended."""

    @property
    def name(self) -> str:
        """Return the name of the agent's host."""
        return self.assignment.host

    @property
    def loss_cause(self) -> str:
        """Return why the host was lost or has refused the job, or "" if neither has happened."""
        match self.final_report:
            case EndEvent(lost=cause) | RefusedEvent(text=cause):
                return cause
            case _:
                return self.link_failure

    def send(self, command: JobCommand) -> None:
        """Queue a command for the agent. It is dropped if the link has ended."""
        self.link.channel.send_message(FrameKind.COMMAND, command)


class MasterLoss(NamedTuple):
    """The explanation of a job that has ended because it can no longer have a master."""

    text: str
    is_quorum_lost: bool = False
    """Several hosts were lost at once, and not just the only one with the control plane."""


def describe_link_exit(link: AgentLink, status: spawn.ExitStatus) -> str:
    """Explain why a link has ended without a final report, from the exit of its local process."""
    # If signal n has killed the agent, its parent process (the reaper) exits with 128 + n.
    is_from_reaper = 128 < status.code < 128 + signal.NSIG
    if is_from_reaper:
        status = spawn.ExitStatus(signal=status.code - 128)
    ending = f"ended with {status.cause}"
    if status.signal:
        ending = f"was killed by {status.cause}"
    if link.local or is_from_reaper:
        return f"its agent {ending}"
    evidence = link.get_last_stderr_line() or "or its agent was killed"
    return f"its connection {ending}: {evidence}"


def explain_master_loss(agents: Sequence[AgentState], voters: Collection[int]) -> MasterLoss:
    """Explain which lost hosts have left the job without a master. `voters` are node indices."""
    lost = [agent for agent in agents if agent.loss_cause]
    lost_voters = [agent for agent in lost if agent.node in voters]
    culprits = lost_voters or lost[:_MAX_HOSTS_IN_MESSAGE] or [agents[0]]
    # List first the hosts that vanished without a final report. A host that could still send one
    # has usually given up only because the others were lost.
    culprits.sort(key=lambda agent: agent.final_report is not None)

    if len(culprits) > 1:
        causes = "; ".join(f"host {agent.name}: {agent.loss_cause}" for agent in culprits)
        text = (
            "QuorumLost: too many of the hosts that hold the control plane were lost at once, "
            f"or this machine is cut off ({causes}). {QUORUM_LOSS_ADVICE}"
        )
        return MasterLoss(text, is_quorum_lost=True)

    (agent,) = culprits
    cause = agent.loss_cause or "given up"
    if len(agents) > 1:
        text = f"host {agent.name}, which held the control plane, was lost: {cause}"
    elif agent.link.local:
        # Shorten "its agent was killed by SIGKILL" to "killed by SIGKILL".
        ending = cause.removeprefix("its agent ").removeprefix("was ")
        text = f"agent of host {agent.name} {ending}"
    else:
        text = f"host {agent.name} was lost: {cause}"
    return MasterLoss(f"{text}; its workers were ended")
