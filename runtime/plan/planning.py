"""Part of a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from runtime.errors import ConfigError
from runtime.job import (
    ActorInfo,
    Entry,
    JobSpec,
    RoleSpec,
    build_actor_infos,
    raise_problems,
    validate,
)
from runtime.plan.devices import (
    MASK_VARIABLE,
    RankPlaces,
    compute_masks,
    divide_devices,
    get_device_request,
    parse_mask,
)
from runtime.plan.placement import HostCapacity, place_roles
from runtime.plan.plan import Facts, Host, Launch, Plan
from runtime.plan.worker_env import plan_worker_envs


def make_plan(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> Plan:
    """Put every instance of every role on a host, with its command line and environment.

    Raises `ConfigError`: the job is wrong, or does not fit the hosts.
    """
    validate(job)
    used = _enough_hosts(job, hosts)
    _refuse_without_gpus(job, used, facts)
    job, given = arrange_roles(job, compute_capacities(job, used, facts))
    actors = list_actors(job, {name: [host for host, _ in given[name]] for name in job.roles})
    counts, seen = Counter(info.host for info in actors), compute_masks(job, given)
    full = {
        h.name: replace(h, slots=h.slots or job.device_per_node or counts[h.name]) for h in used
    }
    picked = {host.name: compute_host_mask(job, host, facts) for host in used}
    envs = plan_worker_envs(
        job, actors, {a.name: seen.get((a.role, a.rank), picked[a.host]) for a in actors}, facts
    )
    launches = []
    for info in actors:
        role = job.roles[info.role]
        argv = make_command_line(role.entry, role.python or full[info.host].python or facts.python)
        launches.append(Launch(replace(info, spec=None), argv, envs[info.name]))
    return Plan(facts.job_id, job, tuple(full.values()), tuple(launches))


def arrange_roles(job: JobSpec, rooms: Sequence[HostCapacity]) -> tuple[JobSpec, RankPlaces]:
    """The job with its elastic roles fitted to the hosts, and every worker's host and devices. Raises `ConfigError`."""
    job = replace(job, roles={name: _fitted(job, role, rooms) for name, role in job.roles.items()})
    given = divide_devices(job, rooms)
    placed = place_roles(
        job, rooms, {role: [host for host, _ in ranks] for role, ranks in given.items()}
    )
    return job, {role: given.get(role) or [(host, []) for host in placed[role]] for role in placed}


def compute_host_mask(job: JobSpec, host: Host, facts: Facts) -> str | None:
    """What workers see of a host of which `--include` or `--exclude` has picked some devices."""
    return None if host.devices is None else ",".join(_devices(job, host, facts))


def compute_capacities(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> list[HostCapacity]:
    """The slots and devices that these hosts have for the job. Raises `ConfigError`."""
    rooms = [
        HostCapacity(h.name, h.slots or job.device_per_node, h.role, _devices(job, h, facts))
        for h in hosts
    ]
    found = [_gpus(host, facts) for host in hosts]
    if any(found) and job.device_type != "CPU":  # then the slots of a head node are no GPUs
        return [r._replace(devices=()) if n == 0 else r for r, n in zip(rooms, found, strict=True)]
    return rooms


def _refuse_without_gpus(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> None:
    none = all(_gpus(host, facts) == 0 and not host.slots for host in hosts)
    if job.device_type == "GPU" and none and not job.device_per_node:
        name, mask = hosts[0].name, _mask(job, hosts[0], facts)
        hidden = "" if mask is None else f" ({MASK_VARIABLE}={mask})"
        raise ConfigError(
            f'device_type = "GPU", but no GPU is found on {name}{hidden}; leave device_type out, or say '
            f"how many it has: --hosts {name}:8"
        )


def _gpus(host: Host, facts: Facts) -> int | None:
    """None: the host has not been asked."""
    return facts.gpu_count if host.local else facts.probed.get(host.name, (0, None))[1]


def _mask(job: JobSpec, host: Host, facts: Facts) -> str | None:
    own = facts.env.get(MASK_VARIABLE) if host.local else facts.masks.get(host.name)
    return job.global_env.get(MASK_VARIABLE, own)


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
    raise_problems(
        [f"host {h.name}: role={h.role} is no role of the job ({roles})" for h in unknown]
    )
    return hosts[: job.node_num]


def _fitted(job: JobSpec, role: RoleSpec, rooms: Sequence[HostCapacity]) -> RoleSpec:
    """An elastic role of MIN:MAX nodes, with no more nodes than there are for it."""
    if role.kind == "simple":
        return role
    own = HostCapacity.select_for_role(rooms, role.name)
    found = len(own)
    may_spread = role.nproc_per_node is None and (
        job.node_num
        or any(room.slots or (room.devices and get_device_request(role)) for room in own)
    )
    low, high = role.nnodes or (1, found if may_spread else 1)
    if found < low:
        raise ConfigError(f"role {role.name}: needs {low} hosts, found {found}")
    nodes = min(high, found)
    total = role.total if role.nproc_per_node is None else nodes * role.nproc_per_node
    return replace(role, nnodes=(low, nodes), total=total)


def make_command_line(entry: Entry, python: str) -> tuple[str, ...]:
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
    elif gpus and MASK_VARIABLE not in job.global_env:  # they were counted under this mask
        devices = parse_mask(mask)[:gpus]
    else:
        devices = parse_mask(mask)
    return devices[: host.slots][: job.device_per_node]


def _picked(host: str, slots: Sequence[int], mask: str | None) -> list[str]:
    """The devices of `--include host:0,2`, which counts within the host's mask."""
    if mask is None:
        return list(map(str, slots))
    own = parse_mask(mask)
    if max(slots) >= len(own):
        raise ConfigError(
            f"{host} has no slot {max(slots)}: --include and --exclude count the {len(own)} devices of its "
            f"{MASK_VARIABLE}={mask} from 0"
        )
    return [own[slot] for slot in slots]


def list_actors(job: JobSpec, placed: Mapping[str, Sequence[str]]) -> tuple[ActorInfo, ...]:
    """Every instance of the job, by role and rank. `placed`: the host of each."""
    return tuple(
        a
        for name, hosts in placed.items()
        for a in build_actor_infos(name, hosts, job.roles.get(name))
    )
