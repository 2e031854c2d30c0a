"""Describe a job to the control plane, which then places it itself, also when its hosts change.

The control plane never sees a `JobSpec`. It gets only what placement and restarts depend on.
"""

# Do not add `from __future__ import annotations` here: msgspec would then compile each annotation
# at every start.
import sys
from typing import Any, Literal

from msgspec import field

from runtime.base.messages import Payload
from runtime.job import JobSpec, Kind, RoleSpec, is_unset
from runtime.job.restarts import resolve_restart
from runtime.job.servers import list_awaited_servers, list_named_servers
from runtime.plan.devices import get_device_request
from runtime.plan.worker_spec import WorkerOptions


class JobSettings(Payload):
    """The launcher's options that the control plane needs."""

    shutdown_timeout_s: float = WorkerOptions.shutdown_timeout
    """How long a worker has between the request to stop and SIGKILL."""
    timeout_s: float | None = None
    """The job is stopped when it has run for this long."""
    fewest: int = 1
    """The job does not start with fewer hosts than this."""
    most: int = 1
    """The job starts as soon as it has this many hosts."""
    last_call_s: float = 0.0
    """How long a job that has the `fewest` hosts waits for more."""
    join_timeout_s: float = 0.0
    """How long a job or role that has too few hosts waits for another one to join."""
    waits_after_loss: bool = True
    """True if `join_timeout_s` also applies once the job has begun."""
    expects_host_loss: bool = False
    """Whether the launch asks for a range of hosts, or to wait for a new host."""
    node_num: int | None = None
    """The `JobSpec.node_num` of the job."""
    embedded: bool = False
    """Whether torchrun, srun or mpirun has started the workers."""

    @property
    def replacement_timeout_s(self) -> float:
        """Return how long a running job waits for a host to replace a lost one."""
        return self.join_timeout_s if self.waits_after_loss else 0.0


class HostDescription(Payload):
    """What one host offers to the job."""

    name: str
    slots: int | None = None
    """How many workers of elastic roles fit on the host. None means that no limit is known."""
    role: str | None = None
    """The role for which the host is kept."""
    devices: list[str] = field(default_factory=list)
    workers: int = 0
    """How many workers of a `per_host` role the host takes. 0 means as many as the others."""
    spare: bool = False
    """Whether the host stays idle until it replaces another one."""
    has_launcher: bool = False
    """Whether the launcher of an attached job runs here. The job cannot go on without it."""
    order: int | None = None
    """The host's `--node-rank`."""
    record: dict[str, Any] = field(default_factory=dict)
    """For a host that joins, how commands reach it: the fields of a `status.records.JobHost`."""


class RoleDescription(Payload):
    """The size, devices and restart policy of one role. Most fields are those of its `RoleSpec`."""

    name: str
    kind: Kind = "simple"
    total: int = 1
    min_total: int | None = None
    per_group: int = 1
    nnodes: list[int] | None = None
    """The fewest and the most hosts of an elastic role."""
    nproc_per_node: int | None = None
    per_host: bool = False
    """Whether each host says itself how many workers it takes (`HostDescription.workers`)."""
    accelerator: float = 0.0
    """How many devices each worker needs. It may be a fraction."""
    implied: bool = False
    """Whether `accelerator` is only a default, so that the role can also run without devices."""
    collocation: str = ""
    """A key that is the same for all roles that share their hosts."""
    policy: Literal["gang", "one", "never", "none"] = "none"
    """The restart policy. "none" means that somebody else starts the role's processes."""
    max: int | float = 0
    """How often a gang, or a single actor, may be restarted after a failure. It may be infinite."""
    is_restart_unset: bool = False
    """Whether the job says nothing of the role's restarts."""
    restart_advice: str = ""
    """What the user has to write so that the role restarts, unless the user has decided that."""
    has_default_max: bool = False
    """Whether the workers earn their restarts back by answering calls, unless they are drivers."""
    together_with: list[str] = field(default_factory=list)
    """All other roles that restart when this one does."""
    driver: bool = False
    """Whether the job waits for the role to return."""
    is_explicit_driver: bool = False
    """Whether the job waits for the role even if it only answers calls."""
    join_timeout_s: float = 0.0
    """The role's own `JobSettings.join_timeout_s`, if it is not 0."""
    reservation: str = ""
    """The key of the reservation on whose bundles the role runs."""
    bundles: list[int] = field(default_factory=list)
    """For a worker group, the index of each rank's bundle. Such a role never moves."""
    is_server: bool = False
    is_program: bool = False
    """Whether the role runs a command, which takes no calls."""
    wait_for: list[str] = field(default_factory=list)
    """The server roles that must be ready before a worker of this role starts."""
    named_servers: list[str] = field(default_factory=list)
    """The server roles whose URLs stand in this role's arguments or `env`."""


class JobSetup(Payload):
    """Everything that the control plane needs to begin a job."""

    settings: JobSettings
    nodes: list[HostDescription]
    roles: list[RoleDescription]
    held: bool = False
    """Whether the program that starts the job keeps it alive, as a driver does."""
    placed: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """In an embedded job, by role, the node and the restart count of each rank."""


def make_role_descriptions(job: JobSpec) -> list[RoleDescription]:
    """Describe each role of a job."""
    collocation_keys = {}
    for collocated in job.collocations:
        for name in collocated:
            collocation_keys[name] = "+".join(sorted(collocated))
    return [
        _describe_role(job, role, collocation_keys.get(role.name, ""))
        for role in job.roles.values()
    ]


def _describe_role(job: JobSpec, role: RoleSpec, collocation: str) -> RoleDescription:
    """Copy from a role's spec what the control plane needs."""
    join_timeout_s = 0.0
    if role.node_group_failover:
        _, join_timeout_s = role.node_group_failover
    nnodes = None
    if role.nnodes:
        # The upper bound may be `math.inf`, for a role that takes every host.
        nnodes = [int(min(count, sys.maxsize)) for count in role.nnodes]
    restart = resolve_restart(job, role)
    is_restart_unset = is_unset(restart)
    return RoleDescription(
        name=role.name,
        kind=role.kind,
        total=role.total,
        min_total=role.min_total,
        per_group=role.per_group,
        nnodes=nnodes,
        nproc_per_node=role.nproc_per_node,
        # Convert to Python's own types, since the role may have been given numbers and booleans of
        # other types, such as numpy's.
        accelerator=float(get_device_request(role)),
        implied=bool(role.resource.implied),
        collocation=collocation,
        policy=restart.policy,
        max=restart.max,
        is_restart_unset=is_restart_unset,
        restart_advice=f".restart() to the role {role.name}" if is_restart_unset else "",
        has_default_max=bool(restart.has_default_max) and not is_restart_unset,
        together_with=list(restart.together_with),
        driver=bool(role.driver),
        is_explicit_driver=role.is_explicit_driver,
        join_timeout_s=float(join_timeout_s),
        is_server=role.is_server,
        is_program=role.entry.form == "program",
        wait_for=list_awaited_servers(job, role),
        named_servers=list_named_servers(job, role),
    )
