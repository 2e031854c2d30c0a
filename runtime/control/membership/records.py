"""Declare the records that make up a job's state: its hosts, roles, actors and reservations."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from msgspec import field

from runtime.base.messages import Payload
from runtime.plan.job_setup import HostDescription, RoleDescription

Stage = Literal["new", "running", "finishing", "stopping", "ended"]
"""A job is "new" while its hosts gather, and "finishing" once all its drivers have returned."""

ActorState = Literal["expected", "starting", "running", "restarting", "exited", "failed"]
"""The state of an actor as users see it."""

Desired = Literal["run", "stop", "kill", ""]
"""The order for an actor's process, which its agent follows. It is empty without a process."""

ExitKind = Literal["left", "succeeded", "terminated", "killed", "save failed", "failed"]
"""How a process has ended. Code reads this, and never the cause, which is for people.

"left" means that it has left the job by itself, "terminated" stands for SIGTERM or its exit code
143, and "killed" for SIGKILL. With "save failed", a worker of a removed role has ended as asked,
but with the error of a save in the background, which `last_saves.py` judges.
"""

Amounts = dict[str, float]
"""How much there is, or is needed, of each kind of resource. `room.py` counts them."""
ACCELERATOR = "accelerator"
CPU = "cpu"

Strategy = Literal["pack", "spread", "strict_pack", "strict_spread"]
"""How the bundles of a reservation are divided among hosts. See `strategies.py`."""


class JobNode(HostDescription, omit_defaults=False):
    """One host with one agent. A host that comes back after its loss is a new node."""

    state: Literal["expected", "up", "lost"] = "expected"
    agent: str = ""
    """The peer name of the agent."""
    address: str = ""
    """The address at which the agent takes calls."""
    ip: str = ""
    """The host's IP address. It is empty in a job that stays on one host."""
    cause: str = ""
    """Why the host was lost."""
    is_leaving: bool = False
    """Whether its agent has given notice, and is still heard, even if the state is "lost"."""
    replaces: int = -1
    """The number of the node whose workers this one has taken over, or -1."""
    version: int = 0
    """The version of the node's desired state."""
    started: dict[str, int] = field(default_factory=dict)
    """For each actor, its first incarnation on this node, so that its logs can be found."""
    has_forgotten_workers: bool = False
    """Whether `started` lacks some actors, whose roles were removed long ago."""
    amounts: Amounts = field(default_factory=dict)
    """The amounts that the host offers besides its devices."""
    withheld_devices: list[str] = field(default_factory=list)
    """The devices that the host has stopped offering. They come back before any is pretended."""
    memory: int = 0
    """How many bytes of memory the job may use on the host."""

    @property
    def joined(self) -> bool:
        """Return whether the host has joined by itself, and was not named at the launch."""
        return bool(self.record)

    @property
    def is_agent_heard(self) -> bool:
        """Return whether the master still takes the requests of this host's agent."""
        return self.state == "up" or self.is_leaving


class ErrorSignature(NamedTuple):
    """The parts of a failure that are equal when the same error happens again."""

    type: Any
    message: Any
    traceback: Any
    step: int | None


class HungWorker(Payload):
    """A worker that a stalled job waits for."""

    name: str
    incarnation: int
    pid: int
    place: str
    """The file and line at which it stands, or "" if those are not known."""
    step: int | None
    evidence: str
    """The verdict, in one line."""


class Hang(Payload):
    """Who waits for whom, according to the last verdict. It is empty while the job moves."""

    culprits: list[HungWorker] = field(default_factory=list)
    waiting: dict[str, tuple[int, int | None]] = field(default_factory=dict)
    """The incarnation and the step of each worker that waits, by its name."""
    are_killed: bool = False
    """Whether the culprits are about to be killed, so that they restart."""


class Actor(Payload):
    """One rank of a role. Each start of it is an *incarnation*, with a process of its own.

    After each log entry, a worker is in one of these phases. The simulator checks this table.

        phase     desired    start_pending  next
        running   run        no             stopping, renewing, waiting, ended
        stopping  stop/kill  no             renewing, waiting, ended
        renewing  stop/kill  yes            stopping, waiting, ended
        waiting   -          yes            running, ended
        ended     -          no             waiting

    A worker begins as running, and can be removed once it has no process. It becomes

    - stopping when the job ends, its role is removed, or the user kills it. A killed worker may
      still be restarted.
    - renewing when it is stopped in order to start again, as when its gang restarts.
    - waiting when it has no process and is to start again: after a failure, the loss of its host,
      or a restart of its role.
    - running, as a new incarnation, as soon as `obstacles.py` finds nothing to wait for. That may
      be in the same entry.
    - ended when it has no process, and has finished or is not restarted.

    Only an actor with a `desired` is `live`, until its process leaves the job. The exception is a
    program that has attached: no agent runs it, so it never has a `desired`.
    """

    name: str
    role: str
    rank: int
    node: int = 0
    host: str = ""
    local_rank: int = 0
    devices: list[str] = field(default_factory=list)
    incarnation: int = -1
    peer: str = ""
    """The name of the actor's newest process."""
    desired: Desired = ""
    live: bool = False
    """Whether the actor's process takes part in the job: it has neither left nor ended."""
    start_pending: bool = False
    """Whether the actor is to start again, once its last process has ended and it has a host."""
    displaced: bool = False
    """Whether the actor restarts only to change its host, which does not count against the restart
    limit.
    """
    is_handing_over: bool = False
    """Whether the actor's program has returned, while the job must still wait for its items."""
    returned: bool = False
    """Whether the actor's program has returned, while its process stays to serve others."""
    closed_by: tuple[str, ...] = ()
    """The `ReportFinished.closed_by` of the actor's process."""
    end_wait: str = ""
    """The last `ReportEndWait.awaited` of the actor's process."""
    is_awaited_reader: bool = False
    """Whether a `ReportAwaitedReaders` has named the actor, and its process was not stopped."""
    drains: bool = False
    """The `JoinJob.drains` of the actor's process."""
    used_roles: tuple[str, ...] = ()
    cleans_up: bool = False
    """These two are from the last `ReportDrained` of the actor's process."""
    restarts: int = 0
    """How many of the restarts that its role allows the actor has used. A gang counts them at rank
    0.
    """
    last_errors: list[ErrorSignature] = field(default_factory=list)
    """The errors of the actor's last incarnations. A gang keeps these at rank 0."""
    address: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)
    cause: str = ""
    """Why the actor's last process has ended, in words."""
    code: int | None = None
    """The exit code of the actor's last process."""
    started_at: float = 0.0
    """When the actor began to wait for its servers or, after that, when it was started."""
    awaits_servers: bool = False
    """Whether the actor's agent is to delay its start, since one of its servers is not ready."""
    url: str = ""
    """Where the newest process of a server listens."""
    is_ready: bool = False
    """Whether the newest process of a server has passed its health check."""
    probe_problem: str = ""
    """Why the last health check of a starting server has failed."""
    bundle: int | None = None
    """For a worker of a temporary role, the index of the bundle that it runs in."""
    is_kill_a_failure: bool = False
    """Whether the actor is being killed so that its restart policy applies."""

    @property
    def state(self) -> ActorState:
        """Return the state that users see."""
        if self.live:
            return "running" if self.address else "starting"
        if self.incarnation < 0:
            return "expected"
        if self.start_pending or self.desired:
            return "restarting"
        return "exited" if self.code == 0 else "failed"

    @property
    def is_program_over(self) -> bool:
        """Return whether the actor's program has returned, so that only its gang may rerun it."""
        return self.returned or self.is_handing_over

    @property
    def gone(self) -> bool:
        """Return whether the actor has ended and will not start again."""
        return self.state in ("exited", "failed")


class CountedFailure(NamedTuple):
    """A failure that has used up one of a role's restarts."""

    actor: str
    host: str
    category: str
    """The `Death.category` of the failure."""


class TemporaryOptions(Payload):
    """The options of a temporary role. `runtime.add_temporary_role` explains them."""

    alias: str | None = None
    namespace: str = ""
    note: bytes = b""
    always_restart: bool = False
    needs: Amounts = field(default_factory=dict)
    bundle: int | None = None
    host: str | None = None
    soft_host: bool = False
    deferred: bool = False
    is_ray_actor: bool = False
    """Whether the `ray` shim has added the role. This is no option of the user's."""


class Role(RoleDescription):
    """A role of the running job, with its actors."""

    added: int = 0
    """The number of the `add_roles` call that has brought the role. 0 means the launch."""
    actors: list[Actor] = field(default_factory=list)
    version: int = 0
    """The version of the membership update that last changed where its actors are."""
    port: int = 0
    """The `MASTER_PORT` of this attempt, once the agent of rank 0 has chosen it."""
    restarting: bool = False
    """Whether the role restarts as a whole, so that all its actors must end before any starts
    again.
    """
    renewing: bool = False
    """Whether the role restarts though no actor has failed. Its actors' exits are then no
    failures.
    """
    restart_begun_by: str = ""
    """While the role restarts with its partners, the one of them that has begun (`partners.py`)."""
    has_answered: bool = False
    """Whether a worker of the role has ever earned its restarts back by answering a call."""
    removing: bool = False
    """Whether the role is being removed. It is forgotten as soon as its processes have ended."""
    removal_cause: str = ""
    """Why the role is being removed."""
    gives_up_saves: bool = False
    """Whether the program has said, with the removal, that it needs no unwritten checkpoint."""
    temporary: TemporaryOptions | None = None
    """It is set for a temporary role (`temporary_roles.py`)."""
    owner: str = ""
    """The process with which a temporary role ends, if there is one."""
    lost_owner: str = ""
    """The name of the owner's actor, once that process has ended."""
    pending_since: float | None = None
    """Since when a temporary role waits for room. A deferred one does not."""
    serves: bool = False
    """Whether the role's workers only answer calls, and so never return."""
    deadline: float | None = None
    """The time until which the role waits for a host to join."""
    announced_missing: list[str] = field(default_factory=list)
    """The actors that the role goes on without, as last announced (`missing_actors.py`)."""
    edited_at: float | None = None
    """When the role was last restarted to run edited code."""
    edit_deadline: float | None = None
    """The time until which the role, whose edited code has failed, waits for another edit."""
    arrival_times: dict[int, float | None] = field(default_factory=dict)
    """By node, when the node first got actors of this role. None stands for the role's start."""
    counted_failures: list[CountedFailure] = field(default_factory=list)
    suspicions: list[int] = field(default_factory=list)
    """The `Suspicion` of each of its suspects among the job's failures."""
    failing_nodes: list[int] = field(default_factory=list)
    """The nodes that the role has left because it kept failing there. They are its last choice."""
    server_urls: dict[str, list[str]] = field(default_factory=dict)
    """For each role in `wait_for`, its URLs as of the last time that all servers were ready."""
    stop_reason: str = ""
    """Why the role's actors were last asked to stop."""
    stop_grace_s: float = 0.0
    """How many seconds the role's actors were given to end when they were last asked to stop."""
    stop_limit_s: float = 0.0
    """How many seconds the whole stop may take, including the time that the drivers have used."""

    @property
    def drives(self) -> bool:
        """Return whether the role runs a program of its own, for which it may need other roles."""
        return self.driver and not self.serves

    @property
    def earns_restarts(self) -> bool:
        """Return whether a worker of the role gets its restarts back by answering a call."""
        # Exclude temporary roles. Their restart limit holds for their whole life, as `max_restarts`
        # does in Ray.
        return self.has_default_max and not self.driver and self.temporary is None

    @property
    def needs(self) -> Amounts:
        """Return the amounts that each of the role's workers holds."""
        return self.temporary.needs if self.temporary else {ACCELERATOR: self.accelerator}

    @property
    def has_processes(self) -> bool:
        """Return whether any actor of the role has a process, or is being started."""
        return any(actor.desired for actor in self.actors)

    @property
    def is_external(self) -> bool:
        """Return whether the role's processes are started outside the job, as programs that attach
        are.
        """
        return self.policy == "none"


class Bundle(Payload):
    """Amounts that a reservation holds on one node. It has no node while it is pending."""

    amounts: Amounts
    node: int | None = None
    devices: list[str] = field(default_factory=list)


class ClusterShape(Payload):
    """How the bundles of a `VirtualCluster` are grouped into nodes, each of which has one host."""

    name: str
    """The name of the cluster in messages to the user."""
    bundle_counts: list[int]
    use_gpus: bool | None = None
    """None means to use GPUs if the hosts have any."""
    gpu_ids: list[list[int]] = field(default_factory=list)
    """For each node, the GPUs of its host that the bundles must be on. Empty means any."""
    hosts: list[str] = field(default_factory=list)
    """The hosts that may be used. Empty means all that are kept for no role."""
    apart: bool = False
    """Whether each bundle needs a different GPU, as NCCL demands."""


class Reservation(Payload):
    """Bundles that are held for the roles that will run in them (`reservations.py`)."""

    name: str
    owner: str
    """The process with which the reservation ends. If it is empty, it lasts as long as the job."""
    bundles: list[Bundle]
    strategy: Strategy = "pack"
    cluster: ClusterShape | None = None
    """For a `VirtualCluster`, its shape, which takes the place of the strategy."""
    alias: str | None = None
    namespace: str = ""
    pending_since: float | None = None
    """Since when any bundle has no node."""

    @property
    def is_pending(self) -> bool:
        """Return whether any bundle has no node."""
        return self.pending_since is not None
