"""A launch is a value: job and hosts in, a list of (host, role, rank, argv, env) out.

Nothing here starts anything or looks at the machine beyond what it is given (`Facts`); a plan can be
printed (`--dry-run --json`), compared and tested. Which instance goes to which host is decided in
`place.py`; where options and files become a job and hosts, in `launcher/prepare.py`. Ports and incarnations
are not in a plan: the agent adds them when it starts a worker (`Start`, `worker_env`, `WorkerSpec`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal, NamedTuple

from runtime.errors import ConfigError
from runtime.job import (
    IDENTITY_ENV,
    WITNESS,
    ActorInfo,
    Entry,
    JobSpec,
    Restart,
    RoleSpec,
    raise_together,
    ranks_of,
    validate,
)
from runtime.plan.devices import MASK, Given, asks, divide, masks, visible
from runtime.plan.place import Room, place
from runtime.processes.tunables import tunables


@dataclass(frozen=True)
class Host:
    """One host to launch on. `slots`: workers of an elastic role that fit there; None: find out."""

    name: str
    slots: int | None = None
    addr: str | None = None
    user: str | None = None
    port: int | None = None
    python: str | None = None
    role: str | None = None
    devices: tuple[int, ...] | None = None
    local: bool = True
    spare: bool | None = None


@dataclass(frozen=True)
class Launch:
    """One worker process to be. `env` holds only what we set, not what is inherited."""

    info: ActorInfo
    argv: tuple[str, ...]
    env: Mapping[str, str]


@dataclass(frozen=True)
class Plan:
    """A job on its hosts. `launches` is empty while hosts are still to join."""

    job_id: str
    job: JobSpec
    hosts: tuple[Host, ...]
    launches: tuple[Launch, ...]
    begin: Mapping[str, Any] = field(default_factory=dict)
    """What the control plane needs to place the job itself, now and when hosts change: nodes, roles, settings."""


@dataclass(frozen=True)
class WorkerSpec:
    """What the agent tells one worker process at its start; complete, plain data.

    `env` is the whole environment of the worker (inherited ones included). `actors` are all planned
    actors of the job. `peer` ("trainer-0.3f2a90c1") and `address` ("ipc:///…/t0.3f2a90c1") are where this
    process must listen; `agent_peer`/`agent_address` is the control plane. `start_timeout_s` bounds the
    start of the worker's node, and its `teardown`. `arena` is an `AllowanceSpec` (`transport/allowance.py`).

    Of a job of several hosts: `host_address` is the IP address to listen on beside `address` ("": none),
    `agent_host` the host of the control plane, `security` a `transport.security.Security`, `accept_from` the
    addresses that may connect, `port_range` (low, high) where ports are to lie.
    """

    job_id: str
    job: JobSpec
    info: ActorInfo
    entry: Entry
    env: Mapping[str, str]
    actors: tuple[ActorInfo, ...]
    peer: str
    address: str
    agent_peer: str
    agent_address: str
    agent_pid: int
    incarnation: int
    workdir: str
    error_file: str
    preload: tuple[str, ...] = ()
    init_process_group: bool = False
    node_check: bool = False
    transport: Literal["auto", "zmq"] = "auto"
    arena: tuple[str, int, int] | None = None
    shutdown_timeout_s: float = 10.0
    start_timeout_s: float = 600.0
    host_address: str = ""
    agent_host: str = ""
    security: tuple[bytes, bytes, frozenset[bytes]] | None = field(default=None, repr=False)
    accept_from: tuple[str, ...] = ()
    port_range: tuple[int, int] | None = None
    path: tuple[str, ...] = ()
    """The `shipping.own_path` of the program that has started the job."""
    home: tuple[str, str, float] | None = None
    """If the master can move: this host's agent, which tells where to, its address, and the heartbeat timeout."""
    version: int = 0
    """Of the control plane's news that `actors` are from."""
    lost: tuple[str, ...] = ()
    """The processes that had been declared lost by that version."""


@dataclass(frozen=True)
class Facts:
    """What the launcher found around it. `files` holds the text of every file that the options name.

    `job_id` is the id of this launch; `own_names` are the machine's
    host names and addresses; `env` is the environment that workers inherit. `found`: the CPUs and GPUs of
    other hosts, by name, once those have been asked; `masks`: their own `CUDA_VISIBLE_DEVICES`.
    """

    job_id: str
    cwd: str = "."
    python: str = "python"
    own_names: tuple[str, ...] = ()
    cpu_count: int = 1
    gpu_count: int = 0
    env: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    found: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    masks: Mapping[str, str | None] = field(default_factory=dict)
    lost: frozenset[str] = frozenset()
    """Hosts that could not be reached."""


class Start(NamedTuple):
    """What is known about a worker only when it starts."""

    incarnation: int = 0
    error_file: str = ""
    master_addr: str | None = None
    master_port: int | None = None


def make_plan(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> Plan:
    """Put every instance of every role on a host, with its command line and environment.

    Raises `ConfigError`: the job is wrong, or does not fit the hosts.
    """
    validate(job)
    used = _enough_hosts(job, hosts)
    _refuse_without_gpus(job, used, facts)
    job, given = arrange(job, rooms_of(job, used, facts))
    actors = placed_actors(job, {name: [host for host, _ in given[name]] for name in job.roles})
    counts, seen = Counter(info.host for info in actors), masks(job, given)
    full = {
        h.name: replace(h, slots=h.slots or job.device_per_node or counts[h.name]) for h in used
    }
    picked = {host.name: picked_mask(job, host, facts) for host in used}
    envs = planned_envs(
        job, actors, {a.name: seen.get((a.role, a.rank), picked[a.host]) for a in actors}, facts
    )
    launches = []
    for info in actors:
        role = job.roles[info.role]
        argv = command_line(role.entry, role.python or full[info.host].python or facts.python)
        launches.append(Launch(replace(info, spec=None), argv, envs[info.name]))
    return Plan(facts.job_id, job, tuple(full.values()), tuple(launches))


def arrange(job: JobSpec, rooms: Sequence[Room]) -> tuple[JobSpec, Given]:
    """The job with its elastic roles fitted to the hosts, and every worker's host and devices. Raises `ConfigError`."""
    job = replace(job, roles={name: _fitted(job, role, rooms) for name, role in job.roles.items()})
    given = divide(job, rooms)
    placed = place(job, rooms, {role: [host for host, _ in ranks] for role, ranks in given.items()})
    return job, {role: given.get(role) or [(host, []) for host in placed[role]] for role in placed}


def shapes(job: JobSpec) -> list[dict[str, Any]]:
    """What the control plane knows of each role (`control.roster.Role`)."""
    sets = {name: "+".join(sorted(together)) for together in job.collocations for name in together}
    return [
        {
            key: getattr(role, key)
            for key in ("name", "kind", "total", "per_group", "nproc_per_node", "driver")
        }
        | asdict(role.restart)
        | {
            "nnodes": role.nnodes and list(role.nnodes),
            "accelerator": asks(role),
            "implied": role.resource.implied,
            "collocation": sets.get(role.name, ""),
            "join_timeout_s": role.node_group_failover[1] if role.node_group_failover else 0.0,
        }
        for role in job.roles.values()
    ]


def picked_mask(job: JobSpec, host: Host, facts: Facts) -> str | None:
    """What workers see of a host of which `--include` or `--exclude` has picked some devices."""
    return None if host.devices is None else ",".join(_devices(job, host, facts))


def rooms_of(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> list[Room]:
    """The slots and devices that these hosts have for the job. Raises `ConfigError`."""
    rooms = [
        Room(h.name, h.slots or job.device_per_node, h.role, _devices(job, h, facts)) for h in hosts
    ]
    found = [_gpus(host, facts) for host in hosts]
    if any(found) and job.device_type != "CPU":  # then the slots of a head node are no GPUs
        return [r._replace(devices=()) if n == 0 else r for r, n in zip(rooms, found, strict=True)]
    return rooms


def _refuse_without_gpus(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> None:
    none = all(_gpus(host, facts) == 0 and not host.slots for host in hosts)
    if job.device_type == "GPU" and none and not job.device_per_node:
        name, mask = hosts[0].name, _mask(job, hosts[0], facts)
        hidden = "" if mask is None else f" ({MASK}={mask})"
        raise ConfigError(
            f'device_type = "GPU", but no GPU is found on {name}{hidden}; leave device_type out, or say '
            f"how many it has: --hosts {name}:8"
        )


def _gpus(host: Host, facts: Facts) -> int | None:
    """None: the host has not been asked."""
    return facts.gpu_count if host.local else facts.found.get(host.name, (0, None))[1]


def _mask(job: JobSpec, host: Host, facts: Facts) -> str | None:
    own = facts.env.get(MASK) if host.local else facts.masks.get(host.name)
    return job.global_env.get(MASK, own)


def _enough_hosts(job: JobSpec, hosts: Sequence[Host]) -> Sequence[Host]:
    """The hosts that the job uses: all, or the first `node_num`."""
    if not hosts:
        raise ConfigError("no host to start on")
    if job.node_num is not None and job.node_num > len(hosts):
        names = ", ".join(host.name for host in hosts)
        raise ConfigError(
            f"the job needs node_num = {job.node_num} hosts, found {len(hosts)}: {names}"
        )
    unknown = [host for host in hosts if host.role is not None and host.role not in job.roles]
    roles = ", ".join(job.roles)
    raise_together(
        [f"host {h.name}: role={h.role} is no role of the job ({roles})" for h in unknown]
    )
    return hosts[: job.node_num]


def _fitted(job: JobSpec, role: RoleSpec, rooms: Sequence[Room]) -> RoleSpec:
    """An elastic role of MIN:MAX nodes, with no more nodes than there are for it."""
    if role.kind == "simple":
        return role
    own = Room.of_role(rooms, role.name)
    found = len(own)
    may_spread = role.nproc_per_node is None and (
        job.node_num or any(room.slots or (room.devices and asks(role)) for room in own)
    )
    low, high = role.nnodes or (1, found if may_spread else 1)
    if found < low:
        raise ConfigError(f"role {role.name}: needs {low} hosts, found {found}")
    nodes = min(high, found)
    total = role.total if role.nproc_per_node is None else nodes * role.nproc_per_node
    return replace(role, nnodes=(low, nodes), total=total)


def planned_envs(
    job: JobSpec, actors: Sequence[ActorInfo], seen: Mapping[str, str | None], facts: Facts
) -> dict[str, dict[str, str]]:
    """The variables that we set for some of the job's `actors`: those in `seen`, which has the mask of each."""
    on_host = Counter(info.host for info in actors)
    nodes = Counter(role for role, _ in {(info.role, info.node_rank) for info in actors})
    inherited, envs = tunables(facts.env), {}
    for number, info in enumerate(actors):
        if info.name not in seen:
            continue
        role = job.roles[info.role]
        mask = "" if role.resource.no_device and role.auto_visible_device else seen[info.name]
        env = {
            **_defaults(on_host[info.host], facts),
            **inherited,
            **job.global_env,
            **({} if mask is None else {MASK: mask}),
            **role.env,
            **_identity(role, info, nodes[info.role], facts.job_id),
            "RUNTIME_GLOBAL_RANK": str(number),
            "RUNTIME_GLOBAL_WORLD_SIZE": str(len(actors)),
            **({"RUNTIME_ROLES": ",".join(job.roles)} if len(job.roles) > 1 else {}),
        }
        envs[info.name] = env | tunables(env)
    return envs


def command_line(entry: Entry, python: str) -> tuple[str, ...]:
    """What a worker runs, as one would type it."""
    match entry.form:
        case "program":
            return (entry.target, *entry.args)
        case "script":
            return (python, entry.target, *entry.args)
        case "module":
            return (python, "-m", entry.target, *entry.args)
        case "object":
            return (python, "-m", "runtime.worker", "--entry", entry.target)


def _defaults(on_host: int, facts: Facts) -> dict[str, str]:
    """Variables that we set only where nobody else does."""
    wanted = {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}
    if on_host > 1:
        # As under torchrun: each of several workers would else start a thread per core.
        wanted["OMP_NUM_THREADS"] = "1"
    return {name: value for name, value in wanted.items() if name not in facts.env}


def _devices(job: JobSpec, host: Host, facts: Facts) -> list[str]:
    """What the job may use of a host. Where no GPUs are found, its slots stand for them."""
    mask = _mask(job, host, facts)
    if host.devices is not None:
        return _picked(host.name, host.devices, mask)
    slots = job.device_per_node or host.slots
    gpus = _gpus(host, facts)
    if job.device_type == "CPU":
        return list(map(str, range(slots or 0))) if mask is None else []
    if mask is None:
        devices = list(map(str, range(gpus or host.slots or slots or 0)))
    elif gpus and MASK not in job.global_env:  # they were counted under this mask
        devices = visible(mask)[:gpus]
    else:
        devices = visible(mask)
    return devices[: host.slots][: job.device_per_node]


def _picked(host: str, slots: Sequence[int], mask: str | None) -> list[str]:
    """The devices of `--include host:0,2`, which counts within the host's mask."""
    if mask is None:
        return list(map(str, slots))
    own = visible(mask)
    if max(slots) >= len(own):
        raise ConfigError(
            f"{host} has no slot {max(slots)}: --include and --exclude count the {len(own)} devices of its "
            f"{MASK}={mask} from 0"
        )
    return [own[slot] for slot in slots]


def _identity(role: RoleSpec, info: ActorInfo, nodes: int, job_id: str) -> dict[str, str]:
    """torchrun's variables, per role, and ours."""
    return {
        "RANK": str(info.rank),
        "LOCAL_RANK": str(info.local_rank),
        "WORLD_SIZE": str(info.world_size),
        "LOCAL_WORLD_SIZE": str(info.local_world_size),
        "NODE_RANK": str(info.node_rank),
        "GROUP_RANK": str(info.node_rank),
        "GROUP_WORLD_SIZE": str(nodes),
        "ROLE_NAME": role.name,
        "ROLE_RANK": str(info.rank),
        "ROLE_WORLD_SIZE": str(info.world_size),
        "TORCHELASTIC_MAX_RESTARTS": str(role.restart.max if role.restart.policy != "never" else 0),
        "TORCHELASTIC_RUN_ID": job_id,
        # Nobody but rank 0 itself serves the store at MASTER_PORT.
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "RUNTIME_JOB_ID": job_id,
        "RUNTIME_ROLE": role.name,
        "RUNTIME_ACTOR": info.name,
        "RUNTIME_HOST": info.host,
    }


_TASK_ENV = (
    {f"SLURM_{what}" for what in ("PROCID", "LOCALID", "NODEID", "NTASKS", "NPROCS", "GTIDS")}
    | {f"SLURM_{what}" for what in ("TASK_PID", "STEP_NUM_TASKS", "STEP_TASKS_PER_NODE")}
    | {f"OMPI_COMM_WORLD_{what}" for what in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")}
    | {"PMI_RANK", "PMI_SIZE", "PMIX_RANK"}
)
"""Which task of `srun` or `mpirun` the launcher or an agent is."""


def worker_env(
    planned: Mapping[str, str], inherited: Mapping[str, str], start: Start
) -> dict[str, str]:
    """The whole environment of a worker: inherited, then planned, then what this start decides.

    Who an outer job says we are (its RANK, MASTER_PORT and so on) is not inherited. A master address
    or port in the plan is the user's choice and overrides the attempt's.
    """
    stale = IDENTITY_ENV | _TASK_ENV | {"MASTER_ADDR", "MASTER_PORT", "RUNTIME_JOB_KEY"}
    env = {name: value for name, value in inherited.items() if name not in stale}
    env |= planned
    env["TORCHELASTIC_RESTART_COUNT"] = str(start.incarnation)
    env["RUNTIME_INCARNATION"] = str(start.incarnation)
    if start.error_file:
        env["TORCHELASTIC_ERROR_FILE"] = start.error_file
    decided = {
        "MASTER_ADDR": planned.get("MASTER_ADDR", start.master_addr),
        "MASTER_PORT": planned.get("MASTER_PORT", start.master_port),
    }
    return env | {name: str(value) for name, value in decided.items() if value is not None}


def placed_actors(job: JobSpec, placed: Mapping[str, Sequence[str]]) -> tuple[ActorInfo, ...]:
    """Every instance of the job, by role and rank. `placed`: the host of each."""
    return tuple(
        a for name, hosts in placed.items() for a in ranks_of(name, hosts, job.roles.get(name))
    )


# Showing a plan


def to_json(plan: Plan) -> str:
    """What `--dry-run --json` prints: {"job", "hosts", "launches"}. `env` is only what we set."""
    import json

    document = {
        "job": {"id": plan.job_id, **_plain(asdict(plan.job))},
        "hosts": [
            {k: _plain(v) for k, v in asdict(host).items() if v is not None or k == "slots"}
            for host in plan.hosts
        ],
        "launches": [
            {key: getattr(launch.info, key) for key in ("host", "role", "rank", "local_rank")}
            | {"argv": launch.argv, "env": launch.env}
            for launch in plan.launches
        ],
    }
    return json.dumps(document, indent=2)


def _plain(value: Any) -> Any:
    """`value` of what JSON knows; anything else of a user's config as its repr."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items() if item != b""}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, frozenset | set):
        return sorted(_plain(item) for item in value)
    if value is None or isinstance(value, str | int | float | bool):
        return value
    return repr(value)


def to_text(plan: Plan) -> str:
    """What `--dry-run` prints: hosts, roles, and each worker with its command line and environment.

    What all workers of a role have alike stands once, under the role.
    """
    import shlex

    lines = [f"job {plan.job_id} ({plan.job.name}): {_counted(len(plan.launches), 'worker')}"]
    for host in plan.hosts:
        where = "this machine" if host.local else "not this machine"
        what = _counted(host.slots or 0, "slot")
        if host.spare:
            what = "witness" if host.role == WITNESS else "spare"
        lines.append(f"host {host.name}: {what}, {where}")
    for role in plan.job.roles.values():
        mine = [launch for launch in plan.launches if launch.info.role == role.name]
        if not mine:
            continue
        again = _restart_words(role.restart, spares=any(host.spare for host in plan.hosts))
        lines += [
            "",
            f"role {role.name}: {role.kind}, {_counted(len(mine), 'worker')}, restart {again}"
            + ("" if role.driver else ", no driver"),
            f"  {shlex.join(mine[0].argv)}",
        ]
        shared = {
            name: value
            for name, value in mine[0].env.items()
            if len(mine) > 1 and all(launch.env.get(name) == value for launch in mine)
        }
        if shared:
            lines.append(f"  all: {_env_words(shared)}")
        for launch in mine:
            own = {name: value for name, value in launch.env.items() if name not in shared}
            gpus = f", GPU {launch.env[MASK] or 'none'}" if MASK in launch.env else ""
            lines.append(f"  {launch.info.name} on {launch.info.host}{gpus}: {_env_words(own)}")
    text = "\n".join(lines) + "\n"
    return text.encode(errors="backslashreplace").decode()  # arguments need not be Unicode


def _restart_words(restart: Restart, spares: bool) -> str:
    if restart.policy == "never":
        words = "never"
    elif restart.max:
        words = f"{restart.policy}, {restart.max}x"
    else:
        words = "never, but for a lost host" if spares else "never"
    return f"{words} if killed" if restart.only_killed else words


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _env_words(env: Mapping[str, str]) -> str:
    import shlex

    return " ".join(f"{name}={shlex.quote(value)}" for name, value in sorted(env.items()))
