"""Declare the messages on the pipe between the launcher and an agent.

Commands go down to the agent, and events come up. Both travel in the frames of
`processes/channel.py`. The pipe goes through three phases:

1. The handshake: `GreetCommand` is answered with `Hello`. A local agent of a job with one host
   skips this phase and the next.
2. The probe of addresses: `ListenCommand` and `ConnectCommand` are answered with `ProbedEvent`.
3. The job: after the pickled `Assignment` the launcher sends any `JobCommand`. The agent's last
   event is an `EndEvent` or a `RefusedEvent`.

A rank under torchrun that starts an agent takes the launcher's part (`worker/embedded.py`).
"""

# Do not add `from __future__ import annotations` here: msgspec would then compile each annotation
# at every start.
from typing import Any

import msgspec

from runtime.base.messages import Message
from runtime.control.membership.events import ActorsRestarting, HostsChanged, JobBegun
from runtime.control.membership.events import MessageEvent as MessageEvent
from runtime.control.state_machine import Event
from runtime.processes.stdio.ptys import TerminalSize
from runtime.processes.stdio.records import OpenRows
from runtime.status.report import Outcome


class AgentCommand(Message):
    """A message from the launcher to an agent."""


# -- the handshake --------------------------------------------------------------------------------


class GreetCommand(AgentCommand, tag="greet"):
    """Ask the agent to describe its host, and to check that the job's files exist there."""

    workdir: str = ""
    pythons: tuple[str, ...] = msgspec.field(default=(), name="python")
    """The interpreters that roles ask for."""
    paths: tuple[str, ...] = ()
    """The files and folders that must exist, absolute or relative to `workdir`."""


class Hello(Event, tag="hello"):
    """The description of a host, with which its agent answers a `GreetCommand`."""

    hostname: str
    python: str
    """The version of Python."""
    torch: str | None
    """The version of torch, or None if it is not installed."""
    runtime: str
    """The version of this package."""
    protocol: int
    """The version of the wire format."""
    cpu_count: int
    gpu_count: int
    addresses: tuple[tuple[str, str], ...] = ()
    """The interface name and IP address of each interface that other hosts might reach."""
    problems: tuple[str, ...] = ()
    """One text for each thing that the job needs and the host lacks."""
    ssh_client: str = ""
    """The IP address from which the ssh connection came."""
    process: tuple[int, int] = (0, 0)
    """The pid and start time of the agent."""
    clock: float = 0.0
    """The host's time, in seconds since the epoch."""
    job_dir: str = ""
    """A folder in which the job can put its unix sockets."""
    mask: str | None = None
    """The value of `CUDA_VISIBLE_DEVICES` in the agent's environment."""


# -- the probe of addresses -----------------------------------------------------------------------


class ListenCommand(AgentCommand, tag="listen"):
    """Ask the job's first host to listen on each of its `addresses`, so that the other hosts can
    test which of them they reach.
    """

    addresses: list[str]
    ports: tuple[int, int] | None
    """The lowest and highest port that it may use, or None for any."""
    secret: bytes
    """32 random bytes. The first half is the challenge, and the second half its response."""


class ConnectCommand(AgentCommand, tag="try"):
    """Ask a host to connect to each address at which the first host listens."""

    targets: dict[str, int]
    """The port for each address of the first host."""
    sources: list[str]
    """The host's own addresses to connect from, best first. "" lets the kernel choose."""
    secret: bytes
    timeout_s: float = msgspec.field(name="patience")


class ProbedEvent(Event, tag="probed"):
    """The result of a `ListenCommand` (`opened`, `refused`) or a `ConnectCommand` (`attempts`)."""

    opened: dict[str, int] = msgspec.field(default_factory=dict)
    """The port for each address on which the host listens."""
    refused: dict[str, str] = msgspec.field(default_factory=dict)
    """The reason for each address on which the host cannot listen."""
    attempts: dict[str, tuple[str, str]] = msgspec.field(default_factory=dict, name="met")
    """For each target, the source address that reached it and "", or else "" and the reason."""


# -- commands while the job runs ------------------------------------------------------------------


class MasterAddressCommand(AgentCommand, tag="control"):
    """Tell an agent where the job's first agent listens."""

    peer: str
    address: str


class RegisterCommand(AgentCommand, tag="register"):
    """Hand the job's record to the first agent, which keeps it up to date from then on."""

    record: dict[str, Any]
    """The record in the form in which `status/jobs.py` stores it."""


class DetachCommand(AgentCommand, tag="detach"):
    """Tell an agent to go on without the launcher. It confirms with a `DetachedEvent`."""


class PingCommand(AgentCommand, tag="ping"):
    """Show that the launcher is alive. The agent answers with a `PongEvent`."""

    vital: bool
    """True if the agent must treat the launcher as gone when the pings stop."""


class SuspendedCommand(AgentCommand, tag="suspended"):
    """Tell the agent that the launcher is being suspended, so that the agent does not take the
    missing pings for the launcher's death, or waiting workers for hung ones. The latter is also why
    a launcher sends this while its console is not being read.
    """


class ResumedCommand(AgentCommand, tag="resumed"):
    """Tell the agent that the launcher runs again after a `SuspendedCommand`."""


class OutputTakenCommand(AgentCommand, tag="output taken"):
    """Tell the agent that the console has taken `size` more bytes of its frames of output."""

    size: int


class ResizeCommand(AgentCommand, tag="resize"):
    """Tell the agent the new size of the launcher's terminal."""

    size: TerminalSize


class LeaveCommand(AgentCommand, tag="leave"):
    """Tell an agent to kill its workers and exit, without involving the master."""

    reason: str
    after_s: float
    """How long the agent may first wait to learn of the job's end from the master."""


class StopCommand(AgentCommand, tag="stop"):
    """Stop the job gracefully. A host that has joined the job takes only itself out of it."""

    reason: str
    code: int
    """The exit code that the job is to have."""
    grace_s: float | None = None
    """The time that workers get before they are killed. None means `--shutdown-timeout`."""


class KillCommand(AgentCommand, tag="kill"):
    """Kill the job's workers at once. A host that has joined the job kills only its own."""

    reason: str
    code: int
    """The exit code that the job is to have."""


class HoldCommand(AgentCommand, tag="hold"):
    """Tell the agent whether to keep the job running after its drivers have returned, for a program
    that controls the job from outside.
    """

    held: bool


class HostGoneCommand(AgentCommand, tag="gone"):
    """Tell the master that the launcher's link to a host has ended."""

    node: int
    cause: str
    is_link_only: bool = False
    """Whether ssh has lost its connection, so that the host's agent may still run."""


JobCommand = (
    MasterAddressCommand
    | RegisterCommand
    | DetachCommand
    | PingCommand
    | SuspendedCommand
    | ResumedCommand
    | OutputTakenCommand
    | ResizeCommand
    | LeaveCommand
    | StopCommand
    | KillCommand
    | HoldCommand
    | HostGoneCommand
)


# -- events about the agent itself ----------------------------------------------------------------


class ListeningEvent(Event, tag="listening"):
    """The first agent serves the control plane at `address`."""

    peer: str
    address: str
    log_dir: str = ""
    """The folder of the job's logs on that host. An adopting agent has none."""
    process: tuple[int, int] = (0, 0)
    """The pid and start time of the agent. An adopting agent does not give them."""


class ReadyEvent(Event, tag="ready"):
    """The agent of ranks that another launcher has started has written the `WorkerSpec` of every
    rank on its host.
    """


class PongEvent(Event, tag="pong"):
    """The agent is alive. This answers a `PingCommand`."""


class DetachedEvent(Event, tag="detached"):
    """The agent goes on without the launcher. No event follows."""


class LogEvent(Event, tag="log"):
    """The agent has logged a line."""

    text: str


class OwnVariablesEvent(Event, tag="own_variables"):
    """The host keeps its own values of these variables, which differ from the launcher's."""

    names: list[str]


class InvitedEvent(Event, tag="invited"):
    """A running job, whose first node had this host's name, lets this host in at `endpoint`."""

    endpoint: tuple[str, int]


class VerdictEvent(Event, tag="verdict"):
    """The job stands still. `box` has several lines that say who is waited for, and where."""

    box: str


class DrainingEvent(Event, tag="draining"):
    """The job's end takes longer, and the launcher is not to take this agent for frozen."""

    limit_s: float
    """How long the agent waits from now on, before it ends or sends this event again."""
    is_for_save: bool = True
    """Whether the agent waits for a checkpoint, and not for a worker."""


class RefusedEvent(Event, tag="refused"):
    """The agent cannot run the job, and has started nothing. No event follows."""

    text: str


class EndEvent(Event, tag="end"):
    """The agent's final report. No event follows."""

    outcome: Outcome | None = None
    """How the job has ended. None if the launcher gets that from another agent."""
    decides: bool = False
    """True if the outcome is the master's, and so overrules that of any other agent."""
    undecided: bool = False
    """True if the agent has ended without learning the job's end from the control plane."""
    lost_hosts: list[int] = msgspec.field(default_factory=list)
    """The numbers of the hosts that the job has lost."""
    lost: str = ""
    """Why this host has dropped out of the job. It is only set where there is no `outcome`."""
    was_turned_away: bool = False
    """True if the rendezvous has welcomed this node, but the master has not taken it."""


# -- events about the workers of the agent's host -------------------------------------------------


class StartedEvent(Event, tag="started"):
    """A worker's process has been started."""

    name: str
    pid: int
    incarnation: int


class ExitedEvent(Event, tag="exited"):
    """A worker's process has exited."""

    name: str
    cause: str = msgspec.field(name="text")
    was_killed: bool = False
    """True if a signal has ended the process, and the job had not asked it to stop."""
    skipped_prompts: dict[str, int] = msgspec.field(default_factory=dict)
    """How many prompts the worker's loops over `rollouts` have skipped, by their methods."""


class OpenRowsEvent(Event, tag="rows"):
    """A worker has redrawn its progress bars. Only a launcher on a terminal gets this."""

    open_rows: OpenRows


# -- elections, with the numbers of hosts in place of the names of their agents --------------------


class MasterEvent(Event, tag="master"):
    """The agent of host number `node` has become the master."""

    view: int
    """The number of the election. A higher one overrules a lower one."""
    node: int


class VotersEvent(Event, tag="voters"):
    """The set of hosts that replicate the control plane has changed."""

    view: int
    voters: list[int]
    """The numbers of those hosts."""


AgentEvent = (
    Hello
    | ProbedEvent
    | ListeningEvent
    | ReadyEvent
    | PongEvent
    | DetachedEvent
    | LogEvent
    | MessageEvent
    | OwnVariablesEvent
    | InvitedEvent
    | VerdictEvent
    | DrainingEvent
    | RefusedEvent
    | EndEvent
    | StartedEvent
    | ExitedEvent
    | OpenRowsEvent
    | MasterEvent
    | VotersEvent
    | JobBegun
    | HostsChanged
    | ActorsRestarting
)
"""All that an agent sends to the launcher, with the master's events that it passes on."""
