"""Declare the requests that the membership takes, and their answers."""

from __future__ import annotations

from typing import Any, Literal, Self

from msgspec import field

from runtime.base.messages import AnswerT, Payload
from runtime.base.wait_records import OpenWait
from runtime.control.failures import Death
from runtime.control.membership.records import (
    ActorState,
    Amounts,
    Desired,
    ExitKind,
    Hang,
    JobNode,
    Reservation,
    ReservedNode,
    Stage,
    Strategy,
    TemporaryOptions,
    TiedBundles,
)
from runtime.control.state_machine import ControlRequest
from runtime.diagnosis.role_state import RoleState
from runtime.plan.job_setup import HostDescription, JobSettings, JobSetup, RoleDescription

# -- answers ------------------------------------------------------------------------------------


class JobLayout(Payload):
    """Where the job's actors are, as of one version of the membership."""

    version: int
    roles: dict[str, list[str]]
    """By role, the host of each rank. Temporary roles are left out, and an update has only the
    roles that have changed.
    """
    lost: list[str]
    """The processes that were declared lost, and may still run."""


class MembershipUpdate(JobLayout):
    """What has changed in the job since the version that a process knows."""

    ended: dict[str, str]
    """For each process that has ended, the cause in words."""
    exit_kinds: dict[str, ExitKind]
    """For each process that has ended, a code that says how."""
    removed_roles: list[str] = field(default_factory=list)
    temporary_roles: dict[str, list[str]] = field(default_factory=dict)
    """If they were asked for, the hosts of all temporary roles."""


class JobEnd(Payload, omit_defaults=False):
    """How a job has ended."""

    code: int | None
    reason: str
    first: Death | None
    """The failure that has most likely caused the end."""
    others: list[Death]
    """The other failures, with causes before their consequences."""
    restarts: int
    lost_hosts: list[int]
    """The numbers of the nodes that were lost."""
    checkpoints: list[str] = field(default_factory=list)
    """For a job that was stopped, a sentence on the last checkpoint of each role."""
    has_hung: bool = False
    """Whether `--on-hang fail` has ended the job."""


class DesiredWorker(Payload):
    """One worker process of a host, and what its agent is to do with it."""

    name: str
    peer: str
    incarnation: int
    local_rank: int
    desired: Desired = field(name="want")
    awaits_servers: bool = False
    """Whether the start is to be delayed, since one of the worker's servers is not ready."""
    has_joined: bool = False
    """Whether the process is known to have been started."""


class DesiredRole(Payload):
    """The part of one role that is on one host."""

    workers: list[DesiredWorker]
    devices: list[list[str]]
    """By local rank, the devices of each actor of the role on this host."""
    added: int
    """The number by which `GetProgram` finds the role's code. It is 0 for a role of the launch."""
    drives: bool
    """Whether the role is a driver: it runs a program of its own, and may call other roles."""
    master: tuple[str, int] | None
    """For an elastic role, the IP address and port of rank 0. The port is 0 until `OfferPort`."""
    why: str
    """Why the workers are to stop. Like `grace_s` and `limit_s`, it matters only for workers that
    stop.
    """
    grace_s: float
    """How long the workers have before SIGKILL."""
    limit_s: float
    """How many seconds the whole stop may take, including the time that the drivers have used."""
    server_urls: dict[str, list[str]] = field(default_factory=dict)
    """The URLs of each server role that this role waits for."""
    hosts: list[str] = field(default_factory=list)
    """For a temporary role, which no layout has, the host of each rank."""


class DesiredState(Payload):
    """Everything that one agent is to do. Each state is complete, so only the newest counts.

    A temporary role is left out while its workers have joined and are to go on running.
    """

    version: int
    roles: dict[str, DesiredRole]
    layout: JobLayout | None
    """The hosts of all the job's actors. It is set only if a worker is to run on this host."""
    code: int | None
    """The job's exit code, once the job has finished or is being stopped from outside."""
    draining: bool
    """Whether the job is stopping, and only its drivers have been asked so far."""
    end: JobEnd | None


class AttachedIdentity(Payload):
    """The identity that a program gets when it attaches to the job."""

    name: str
    peer: str
    incarnation: int
    layout: JobLayout


class ActorAddress(Payload):
    """Where the current process of an actor takes calls."""

    peer: str
    address: str
    role: str
    rank: int
    host: str
    incarnation: int


class ActorSummary(Payload):
    """What any process may know of an actor. The fields are those of `records.Actor`."""

    name: str
    role: str
    rank: int
    host: str
    state: ActorState
    incarnation: int
    address: str
    metadata: dict[str, Any]
    cause: str
    code: int | None


class ActorStatus(ActorSummary):
    """An actor together with its process and its place."""

    start_pending: bool = field(name="due")
    peer: str
    node: int
    devices: list[str]


class MembershipStatus(Payload):
    """A snapshot of the whole job."""

    stage: Stage
    code: int | None
    restarts: int
    reason: str
    """Why the job ends, or else which hosts it waits for."""
    since_s: float
    """How long the job has been in this stage."""
    members: list[ActorStatus]
    """The job's workers, without the programs that are attached to it."""
    nodes: list[JobNode]
    reservations: list[Reservation]
    server_waits: dict[str, OpenWait] = field(default_factory=dict)
    """By name, the wait of each server that is not ready and of each client that is held back."""


class RoleStates(Payload):
    """What the monitor of hangs must know about the job."""

    is_running: bool
    """Whether the job has begun, and has not begun to end."""
    roles: dict[str, RoleState]
    timeout_in_s: float | None
    """How long it is until `--timeout` ends the job."""
    server_waits: dict[str, OpenWait] = field(default_factory=dict)
    """The `MembershipStatus.server_waits`."""


TemporaryRoleState = Literal["pending", "placed", "restarting", "removed"]


class TemporaryRoleSummary(Payload):
    """A temporary role. `api.temporary_roles.TemporaryRole` explains the fields."""

    name: str
    state: TemporaryRoleState
    hosts: list[str]
    alias: str | None = None
    namespace: str = ""
    note: bytes = b""
    devices: list[list[str]] = field(default_factory=list)
    reservation: str | None = None
    bundles: list[int | None] = field(default_factory=list)
    restarts: int = 0
    cause: str = ""
    is_new: bool = False


class ReservationSummary(Payload):
    """A reservation, as it was when the master answered. `key` identifies it.

    `state` is "pending", "placed" or "released". `hosts` and `devices` are by bundle, and empty for
    a bundle that is not placed.
    """

    key: str
    alias: str | None
    namespace: str
    strategy: Strategy
    state: Literal["pending", "placed", "released"]
    bundles: list[Amounts]
    hosts: list[str]
    devices: list[list[str]]


class HostSummary(Payload):
    """A host of the job, with its `total` and `free` amounts. An amount of 0 is left out.

    `node` is its number, which no other host ever gets. `ip` is empty in a job on one host.
    """

    node: int
    name: str
    ip: str
    is_up: bool
    total: Amounts
    free: Amounts


class _MembershipRequest(ControlRequest[AnswerT]):
    """The base of all requests to the membership."""

    state_machine = "membership"


class _MembershipQuery(_MembershipRequest[AnswerT]):
    """The base of the requests that change nothing."""

    read_only = True


# -- requests of agents -------------------------------------------------------------------------


class BeginJob(_MembershipRequest[None], tag="begin"):
    """Begin the job with the fields of a `JobSetup`, and register the caller as the first agent."""

    settings: JobSettings
    nodes: list[HostDescription]
    roles: list[RoleDescription]
    address: str
    ip: str = ""
    held: bool = False
    placed: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    cpus: int = 0

    @classmethod
    def from_setup(cls, setup: JobSetup, address: str, ip: str = "", cpus: int = 0) -> Self:
        """Make the request of the agent that takes calls at `address`."""
        return cls(
            setup.settings, setup.nodes, setup.roles, address, ip, setup.held, setup.placed, cpus
        )


class RegisterAgent(_MembershipRequest[int], tag="agent"):
    """Register the caller as the agent of a node. The answer is the node's number."""

    address: str
    ip: str = ""
    node: int = -1
    """The number of a node that the job expects."""
    joins: HostDescription | None = None
    """The description of a host that the job does not know yet. It is given in place of `node`."""
    cpus: int = 0
    """How many cores the job may use on the host."""


class ReportNewMaster(_MembershipRequest[None], tag="moved"):
    """Report that the caller has become the master."""


class ReportHostLeaving(_MembershipRequest[None], tag="leaving"):
    """Report that a host stops its workers. `ReportHostGone` follows when they have ended."""

    node: int
    grace_s: float | None = None


class ReportHostGone(_MembershipRequest[None], tag="gone"):
    """Take a host out of the job. Each agent also sends this after the job's end."""

    node: int
    cause: str = ""
    failures: list[Death] = field(default_factory=list)
    """After the job's end, the failures on this host with their stderr tails and log folders."""


class OfferPort(_MembershipRequest[None], tag="port"):
    """Report the port on which the process `peer`, rank 0 of an elastic role, will listen."""

    peer: str
    port: int


class ReportServerState(_MembershipRequest[None], tag="server"):
    """Report that the server process `peer` is ready at `url`, or else why it is not."""

    peer: str
    url: str
    is_ready: bool = False
    problem: str = ""


class ReportExit(_MembershipRequest[None], tag="exited"):
    """Report that the process `peer` has ended. Most fields are those of a `Death`."""

    peer: str
    cause: str = ""
    code: int = 0
    signal: int = 0
    pid: int = 0
    at: float = 0.0
    error: dict[str, Any] = field(default_factory=dict)
    step: int | None = None
    evidence: str = ""
    lost: bool = False
    host_time: float | None = None
    stopped: bool = False
    """Whether the process has ended because its agent has asked it to."""
    sent: float = 0.0
    """When the report was sent, by the same clock as `host_time`."""
    ended_early: bool = False

    @classmethod
    def from_death(cls, peer: str, death: Death, *, stopped: bool, sent: float) -> Self:
        """Make the report of a death that an agent has seen."""
        return cls(
            peer,
            cause=death.cause,
            code=death.code,
            signal=death.signal,
            pid=death.pid,
            at=death.at,
            error=death.error,
            step=death.step,
            evidence=death.evidence,
            host_time=death.host_time,
            stopped=stopped,
            sent=sent,
            ended_early=death.ended_early,
        )


class ReportHang(_MembershipRequest[None], tag="hang"):
    """Report who a stalled job waits for. An empty `hang` reports that the job moves again."""

    hang: Hang


class FailHungJob(_MembershipRequest[None], tag="fail hung"):
    """Stop a job because it hangs, with the exit code of a timeout."""

    reason: str


class AttachProgram(_MembershipRequest[AttachedIdentity], tag="attach"):
    """Make a program that runs on `host` an actor of the job."""

    host: str
    owner: bool
    """Whether the attaching program has started the job, in which case it gets rank 0."""


# -- requests of workers ------------------------------------------------------------------------


class JoinJob(_MembershipRequest[None], tag="join"):
    """Report that the caller takes calls at `address`."""

    address: str
    metadata: dict[str, Any] = field(default_factory=dict)


class LeaveJob(_MembershipRequest[None], tag="leave"):
    """Report that the caller is about to end or, if `final`, goes on without the job."""

    final: bool = False


class ReportReturned(_MembershipRequest[None], tag="returned"):
    """Report that the caller's program has returned. Its process stays to serve others."""


class ReportServing(_MembershipRequest[None], tag="serves"):
    """Report that the caller's role only answers calls, and so never returns."""


# -- requests of users --------------------------------------------------------------------------


class AddRoles(_MembershipRequest[None], tag="add"):
    """Start more roles in the running job."""

    roles: list[RoleDescription]
    program: bytes
    """What agents need to start the roles. The control plane does not open it."""
    node_num: int | None = None
    wait: bool = False
    """Whether roles that do not fit now wait for room. Otherwise they are refused."""
    exist_ok: bool = False

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        names = ", ".join(role.name for role in self.roles)
        return OpenWait("other", f"room for the role {names}", on)


class AddTemporaryRole(_MembershipRequest[TemporaryRoleSummary], tag="add temporary"):
    """Add a temporary role, which is pending if it does not fit. The master completes its name."""

    role: RoleDescription
    program: bytes
    options: TemporaryOptions = field(default_factory=TemporaryOptions)
    owned: bool = True
    """Whether the role ends with the caller's process."""
    exist_ok: bool = False
    """Whether the role that has the alias already is the answer. Otherwise it is an error."""


class KillWorkers(_MembershipRequest[list[str]], tag="kill workers"):
    """Kill a temporary role's processes, as a failure of theirs. The answer names them."""

    role: str


class ReleaseNeeds(_MembershipRequest[None], tag="release needs"):
    """Take back all that a temporary role holds. The role lives on."""

    role: str


class RemoveRole(_MembershipRequest[bool], tag="remove"):
    """Stop the workers of a role and forget it. The answer is whether the caller is one of them."""

    role: str
    grace_s: float | None = None
    kill: bool = False
    """Whether the workers are killed at once, instead of being asked to stop."""
    cause: str = ""
    """What callers of the role are told."""


class RestartRoles(_MembershipRequest[None], tag="restart"):
    """Restart one role, or all if `role` is None. This does not count against the restart limit."""

    role: str | None = None
    only_gone: bool = False
    """Whether to start only the actors that have ended for good."""
    grace_s: float | None = None


class HoldJob(_MembershipRequest[None], tag="hold"):
    """Set whether the job stays alive for the program that has started it, as it does for a
    driver.
    """

    held: bool


class StopJob(_MembershipRequest[None], tag="stop"):
    """Ask all workers to stop, drivers first, and end the job with the exit code `code`."""

    reason: str
    code: int
    grace_s: float | None = None
    by_scheduler: bool = False
    """Whether a scheduler's signal is the reason. Every process may then have got it, too."""


class KillJob(StopJob, tag="kill"):
    """End the job as `StopJob` does, but kill all workers at once."""


# -- reservations -------------------------------------------------------------------------------


class ReserveBundles(_MembershipRequest[list[ReservedNode]], tag="reserve"):
    """Reserve bundles, each the resources of one worker. The answer leaves out the nodes without
    bundles.
    """

    key: str
    """The caller chooses the key, so that it can release a reservation whose answer never came."""
    name: str
    """The name of the reservation in messages to the user."""
    bundle_counts: list[int]
    gpus_per_bundle: float = 1.0
    use_gpus: bool | None = None
    """None means to use GPUs if the hosts have any."""
    gpu_ids: list[list[int]] = field(default_factory=list)
    """For each node, the GPUs of its host that the bundles must be on. Empty means any."""
    hosts: list[str] = field(default_factory=list)
    """The hosts that may be used. Empty means all."""
    apart: bool = False
    """Whether each bundle needs a different GPU, as NCCL demands."""
    wait: bool = False

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        return OpenWait("other", f"room for the cluster {self.name!r}", on)


class AddReservation(_MembershipRequest[ReservationSummary], tag="add reservation"):
    """Make a user's reservation, which is pending if it does not fit. See `runtime.reserve`."""

    key: str
    bundles: list[Amounts]
    strategy: Strategy = "pack"
    alias: str | None = None
    namespace: str = ""
    owned: bool = True


class OfferAmounts(_MembershipRequest[None], tag="offer"):
    """Set how much a host offers of these amounts."""

    host: str
    amounts: Amounts


class AssignBundles(_MembershipRequest[list[TiedBundles]], tag="assign"):
    """Give bundles of the reservation `key` to a role."""

    key: str
    role: str
    max_roles: int | None = 1
    """How many roles may share one bundle. None means any number."""
    counts: list[int] = field(default_factory=list)
    """How many bundles to take of each node. Empty means all that are free."""
    tied: list[TiedBundles] = field(default_factory=list)
    """The exact bundles to assign. They are given in place of `counts`."""


class VacateBundles(_MembershipRequest[None], tag="vacate"):
    """Give the bundles of a role back to the reservation `key`."""

    key: str
    role: str


class ReleaseReservation(_MembershipRequest[None], tag="release"):
    """End the reservation `key`, or withdraw the waiting request for it."""

    key: str


# -- queries ------------------------------------------------------------------------------------


class GetDesiredState(_MembershipQuery[DesiredState], tag="wanted"):
    """Wait until the desired state of a node is newer than the version `since`."""

    node: int
    since: int


class GetUpdate(_MembershipQuery[MembershipUpdate], tag="news"):
    """Ask what has changed since the version `since`. With `wait`, wait for a change."""

    since: int
    wait: bool = False
    with_temporary_roles: bool = False


class ResolveActor(_MembershipQuery[ActorAddress], tag="resolve"):
    """Wait until an actor runs, and ask for its address. A role's name means its rank 0."""

    name: str


class GetServerUrls(_MembershipQuery[list[str]], tag="urls"):
    """Wait until the servers of a role are ready, or only the one at `rank`, and ask for their
    URLs.
    """

    role: str
    rank: int | None = None

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the servers."""
        return OpenWait("other", f"{self.role} to be ready", on)


class GetExitCause(_MembershipQuery[str | None], tag="fate"):
    """Wait until a process has ended, and ask why. The answer is None for an unknown process."""

    peer: str


class ListActors(_MembershipQuery[list[ActorSummary]], tag="members"):
    """Ask for all actors, in the order of their roles and ranks."""


class GetMembershipStatus(_MembershipQuery[MembershipStatus], tag="status"):
    """Ask for a snapshot of the whole job."""


class GetRoleStates(_MembershipQuery[RoleStates], tag="role states"):
    """Ask which roles only serve calls, which are restarting, and which workers have returned."""


class GetProgram(_MembershipQuery[bytes | None], tag="program"):
    """Ask for the code of roles that were added to the running job, by the number in
    `DesiredRole.added`.
    """

    added: int


class WaitForRemoval(_MembershipQuery[None], tag="removed"):
    """Wait until the workers of a role that is being removed have ended."""

    role: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the end of the role's workers."""
        return OpenWait("other", f"the workers of {self.role} to end", on)


class DescribeRole(_MembershipQuery[TemporaryRoleSummary], tag="describe role"):
    """Ask for the state of a temporary role."""

    name: str


class FindRole(_MembershipQuery[TemporaryRoleSummary | None], tag="find role"):
    """Ask for the temporary role that has an alias."""

    alias: str
    namespace: str = ""


class ListTemporaryRoles(_MembershipQuery[list[TemporaryRoleSummary]], tag="temporary roles"):
    """Ask for the temporary roles that are not removed."""


class DescribeReservation(_MembershipQuery[ReservationSummary], tag="describe reservation"):
    """Ask for the state of a user's reservation."""

    key: str


class FindReservation(_MembershipQuery[ReservationSummary | None], tag="find reservation"):
    """Ask for the reservation that has an alias."""

    alias: str
    namespace: str = ""


class ListReservations(_MembershipQuery[list[ReservationSummary]], tag="reservations"):
    """Ask for the users' reservations."""


class WaitForReservation(_MembershipQuery[ReservationSummary], tag="placed"):
    """Wait until a user's reservation is placed."""

    key: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        return OpenWait("other", f"room for the reservation {self.key}", on)


class ListHosts(_MembershipQuery[list[HostSummary]], tag="hosts"):
    """Ask what each host offers, and how much of that is free."""


class WaitForDrivers(_MembershipQuery[None], tag="finished"):
    """Wait until all drivers have returned or, if the job is being stopped, their grace period is
    over.
    """


class WaitForEnd(_MembershipQuery[JobEnd], tag="end"):
    """Wait until the job has ended, and ask how."""

    alone: bool = False
    """Whether to wait also until all other agents have sent `ReportHostGone`."""


MembershipQuery = (
    GetDesiredState
    | GetUpdate
    | ResolveActor
    | GetServerUrls
    | GetExitCause
    | ListActors
    | GetMembershipStatus
    | GetRoleStates
    | GetProgram
    | WaitForRemoval
    | DescribeRole
    | FindRole
    | ListTemporaryRoles
    | DescribeReservation
    | FindReservation
    | ListReservations
    | WaitForReservation
    | ListHosts
    | WaitForDrivers
    | WaitForEnd
)
"""The requests that change nothing."""

MembershipChange = (
    BeginJob
    | RegisterAgent
    | ReportNewMaster
    | ReportHostLeaving
    | ReportHostGone
    | OfferPort
    | ReportServerState
    | ReportExit
    | ReportHang
    | FailHungJob
    | AttachProgram
    | JoinJob
    | LeaveJob
    | ReportReturned
    | ReportServing
    | AddRoles
    | AddTemporaryRole
    | KillWorkers
    | ReleaseNeeds
    | RemoveRole
    | RestartRoles
    | HoldJob
    | StopJob
    | KillJob
    | ReserveBundles
    | AddReservation
    | OfferAmounts
    | AssignBundles
    | VacateBundles
    | ReleaseReservation
)
"""The requests that become log entries."""

MembershipRequest = MembershipQuery | MembershipChange
