"""Make a plan from a job, its hosts, and what the launcher knows about them.

`devices.py` and `placement.py` decide where each rank goes. `launcher/prepare.py` turns options
and files into the job and the hosts that this module takes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from runtime.errors import ConfigError
from runtime.job import ActorInfo, Entry, JobSpec, RoleSpec, build_actor_infos
from runtime.job.validation import raise_problems, validate
from runtime.plan.devices import (
    MASK_VARIABLE,
    RankPlaces,
    compute_masks,
    divide_devices,
    get_device_request,
    parse_mask,
)
from runtime.plan.placement import HostCapacity, place_roles, select_hosts
from runtime.plan.plan import Facts, Host, Launch, Plan
from runtime.plan.worker_env import plan_worker_envs


def make_plan(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> Plan:
    """Give every rank of every role a host, a command line and an environment.

    Raise `ConfigError` if the job is wrong, or does not fit the hosts.
    """
    validate(job)
    hosts = _select_used_hosts(job, hosts)
    _check_gpus_exist(job, hosts, facts)
    job, places = arrange_roles(job, compute_capacities(job, hosts, facts))
    hosts_by_role = _extract_hosts_by_role(places)
    actors = list_actors(job, {name: hosts_by_role[name] for name in job.roles})

    # A worker that has no devices of its own sees those of its host.
    worker_masks = compute_masks(job, places)
    host_masks = {host.name: compute_host_mask(job, host, facts) for host in hosts}
    masks = {
        info.name: worker_masks.get((info.role, info.rank), host_masks[info.host])
        for info in actors
    }
    envs = plan_worker_envs(job, actors, masks, facts)

    workers_on_host = Counter(info.host for info in actors)
    planned_hosts = {}
    for host in hosts:
        slots = host.slots or job.device_per_node or workers_on_host[host.name]
        planned_hosts[host.name] = replace(host, slots=slots)

    launches = []
    for info in actors:
        role = job.roles[info.role]
        python = role.python or planned_hosts[info.host].python or facts.python
        argv = make_command_line(role.entry, python)
        launches.append(Launch(replace(info, spec=None), argv, envs[info.name]))
    return Plan(facts.job_id, job, tuple(planned_hosts.values()), tuple(launches))


def list_actors(job: JobSpec, hosts_by_role: Mapping[str, Sequence[str]]) -> tuple[ActorInfo, ...]:
    """Return every actor of the job by role and rank, given the host of each rank."""
    actors: list[ActorInfo] = []
    for name, hosts in hosts_by_role.items():
        actors += build_actor_infos(name, hosts, job.roles.get(name))
    return tuple(actors)


def make_command_line(entry: Entry, python: str) -> tuple[str, ...]:
    """Return the command that a user would type to run a worker's entry."""
    match entry.form:
        case "program":
            return (entry.target, *entry.args)
        case "script":
            return (python, entry.target, *entry.args)
        case "module":
            return (python, "-m", entry.target, *entry.args)
        case "object":
            return (python, "-m", "runtime.worker", "--entry", entry.target)


# -- fitting roles to hosts ---------------------------------------------------------------------


def arrange_roles(job: JobSpec, capacities: Sequence[HostCapacity]) -> tuple[JobSpec, RankPlaces]:
    """Return the job with its elastic roles sized to the hosts, and the place of every rank.

    Raise `ConfigError` if the roles do not fit.
    """
    roles = {
        name: _fit_elastic_role_to_hosts(job, role, capacities) for name, role in job.roles.items()
    }
    job = replace(job, roles=roles)

    # Roles that ask for devices go where those are. The other roles are placed around them.
    places_on_devices = divide_devices(job, capacities)
    hosts_by_role = place_roles(job, capacities, _extract_hosts_by_role(places_on_devices))
    places: RankPlaces = {}
    for name, hosts in hosts_by_role.items():
        places[name] = places_on_devices.get(name) or [(host, []) for host in hosts]
    return job, places


def _extract_hosts_by_role(places: RankPlaces) -> dict[str, list[str]]:
    """Return, by role, only the host of each rank."""
    hosts_by_role = {}
    for name, ranks in places.items():
        hosts_by_role[name] = [host for host, _ in ranks]
    return hosts_by_role


def _fit_elastic_role_to_hosts(
    job: JobSpec, role: RoleSpec, capacities: Sequence[HostCapacity]
) -> RoleSpec:
    """Limit an elastic role to the hosts that there are for it, and count its workers."""
    if role.kind == "simple":
        return role
    allowed = select_hosts(capacities, role.name)

    if role.nnodes:
        fewest, most = role.nnodes
    else:
        # Spread the role over several hosts only if the job's `node_num`, or the hosts' slots or
        # devices, say how to divide its workers.
        has_limits = any(
            host.slots or (host.devices and get_device_request(role)) for host in allowed
        )
        may_spread = role.nproc_per_node is None and (job.node_num or has_limits)
        fewest = 1
        most = len(allowed) if may_spread else 1
    if len(allowed) < fewest:
        raise ConfigError(f"role {role.name}: needs {fewest} hosts, found {len(allowed)}")

    host_count = min(most, len(allowed))
    total = role.total
    if role.nproc_per_node is not None:
        total = host_count * role.nproc_per_node
    return replace(role, nnodes=(fewest, host_count), total=total)


def _select_used_hosts(job: JobSpec, hosts: Sequence[Host]) -> Sequence[Host]:
    """Check the hosts, and return those that the job uses: all, or the first `node_num`."""
    if not hosts:
        raise ConfigError("no host to start on")
    if job.node_num is not None and job.node_num > len(hosts):
        names = ", ".join(host.name for host in hosts)
        raise ConfigError(
            f"the job needs node_num = {job.node_num} hosts, found {len(hosts)}: {names}"
        )
    role_names = ", ".join(job.roles)
    problems = [
        f"host {host.name}: role={host.role} is no role of the job ({role_names})"
        for host in hosts
        if host.role is not None and host.role not in job.roles
    ]
    raise_problems(problems)
    return hosts[: job.node_num]


# -- the devices of a host ----------------------------------------------------------------------


def compute_capacities(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> list[HostCapacity]:
    """Return the slots and devices that each host has for the job. Raise `ConfigError`."""
    runs_on_gpus = job.device_type != "CPU" and any(_get_gpu_count(host, facts) for host in hosts)
    capacities = []
    for host in hosts:
        devices: Sequence[str] = _list_devices(job, host, facts)
        if runs_on_gpus and _get_gpu_count(host, facts) == 0:
            # If other hosts have GPUs, a host without any, such as a head node, gets no devices.
            # Its slots must not be counted as GPUs.
            devices = ()
        slots = host.slots or job.device_per_node
        capacities.append(HostCapacity(host.name, slots, host.role, devices))
    return capacities


def compute_host_mask(job: JobSpec, host: Host, facts: Facts) -> str | None:
    """Return the `CUDA_VISIBLE_DEVICES` for the devices that `--include` or `--exclude` has picked
    on a host.

    Return None if neither has picked any there.
    """
    if host.devices is None:
        return None
    return ",".join(_list_devices(job, host, facts))


def _check_gpus_exist(job: JobSpec, hosts: Sequence[Host], facts: Facts) -> None:
    """Raise `ConfigError` if the job demands GPUs, but no host has any, either detected or declared
    by the user.
    """
    if job.device_type != "GPU" or job.device_per_node:
        return
    if any(host.slots or _get_gpu_count(host, facts) != 0 for host in hosts):
        return
    name = hosts[0].name
    mask = _get_cuda_visible_devices(job, hosts[0], facts)
    mask_note = "" if mask is None else f" ({MASK_VARIABLE}={mask})"
    raise ConfigError(
        f'device_type = "GPU", but no GPU is found on {name}{mask_note}; '
        f"leave device_type out, or say how many it has: --hosts {name}:8"
    )


def _get_gpu_count(host: Host, facts: Facts) -> int | None:
    """Return how many GPUs a host has, or None if it has not been asked."""
    if host.local:
        return facts.gpu_count
    if host.name not in facts.probed:
        return None
    _, gpu_count = facts.probed[host.name]
    return gpu_count


def _get_cuda_visible_devices(job: JobSpec, host: Host, facts: Facts) -> str | None:
    """Return the `CUDA_VISIBLE_DEVICES` that holds on a host: the job's, or else the host's own."""
    if MASK_VARIABLE in job.global_env:
        return job.global_env[MASK_VARIABLE]
    if host.local:
        return facts.env.get(MASK_VARIABLE)
    return facts.masks.get(host.name)


def _list_devices(job: JobSpec, host: Host, facts: Facts) -> list[str]:
    """Return the devices that the job may use on a host.

    On a host without GPUs, each slot counts as one device.
    """
    mask = _get_cuda_visible_devices(job, host, facts)
    if host.devices is not None:
        return _list_included_devices(host.name, host.devices, mask)

    if job.device_type == "CPU":
        if mask is not None:
            return []
        return _list_device_numbers(job.device_per_node or host.slots or 0)

    gpu_count = _get_gpu_count(host, facts)
    if mask is None:
        devices = _list_device_numbers(gpu_count or host.slots or job.device_per_node or 0)
    elif gpu_count and MASK_VARIABLE not in job.global_env:
        # `gpu_count` was measured with this CUDA_VISIBLE_DEVICES, so only that many of its entries
        # are real GPUs.
        devices = parse_mask(mask)[:gpu_count]
    else:
        devices = parse_mask(mask)
    return devices[: host.slots][: job.device_per_node]


def _list_device_numbers(count: int) -> list[str]:
    return [str(number) for number in range(count)]


def _list_included_devices(host: str, slots: Sequence[int], mask: str | None) -> list[str]:
    """Return the devices of `--include host:0,2`, whose numbers count within the host's mask."""
    if mask is None:
        return [str(slot) for slot in slots]
    visible = parse_mask(mask)
    if max(slots) >= len(visible):
        raise ConfigError(
            f"{host} has no slot {max(slots)}: --include and --exclude count the {len(visible)} "
            f"devices of its {MASK_VARIABLE}={mask} from 0"
        )
    return [visible[slot] for slot in slots]
