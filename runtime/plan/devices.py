"""Which GPUs a host has for a job, and which of them each worker gets. Pure.

A device is named as `CUDA_VISIBLE_DEVICES` names it: by its number or its UUID.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, zip_longest
from math import ceil

from runtime.errors import ConfigError
from runtime.job import JobSpec, RoleSpec
from runtime.plan.placement import HostCapacity

MASK_VARIABLE = "CUDA_VISIBLE_DEVICES"
SHARE_TOLERANCE = 1e-6

RankPlaces = dict[str, list[tuple[str, list[str]]]]
"""By role and rank: the worker's host, and its devices there."""


def parse_mask(mask: str, installed: int | None = None) -> list[str]:
    """The devices that CUDA shows under `mask`: the list ends at the first word that names none, and one that
    names a device twice is empty. `installed`: how many GPUs the host has, if that is known."""
    uuids = mask.startswith(("GPU-", "MIG-"))
    found: list[str] = []
    for word in mask.split(","):
        match = re.match(f"({mask[:4]}.+)" if uuids else r"\s*\+?0*([0-9]{1,9})", word)
        if match is None or (not uuids and installed is not None and int(match[1]) >= installed):
            break
        if match[1] in found:
            return []
        found.append(match[1])
    return found if installed and mask.startswith("MIG-") else found[:installed]


def get_device_request(role: RoleSpec) -> float:
    """Devices for each worker. A role that sets the mask itself asks for none."""
    return 0 if MASK_VARIABLE in role.env else role.resource.accelerator


def divide_devices(job: JobSpec, rooms: Sequence[HostCapacity]) -> RankPlaces:
    """Place the roles that ask for devices, and those collocated with them: elastic ones first, then the largest
    groups, each on the first host that has enough left. Raises `ConfigError`."""
    free = {room.name: {d: 1.0 - room.taken.get(d, 0) for d in room.devices} for room in rooms}
    sets = {name: together for together in job.collocations for name in together}
    units: dict[object, list[RoleSpec]] = {}
    for role in sorted(job.roles.values(), key=lambda role: role.kind != "elastic"):
        units.setdefault(sets.get(role.name, role.name), []).append(role)
    given: RankPlaces = {}
    for roles in sorted(
        units.values(), key=lambda roles: (roles[0].kind != "elastic", -_size(roles))
    ):
        hosts = [
            room.name for room in HostCapacity.select_for_role(rooms, roles[0].name) if room.devices
        ]
        for apart in (True, False) if hosts and _size(roles) else ():
            try:
                given |= _fit(roles, hosts, rest := dict(free), apart)
                free = rest
                break
            except ConfigError:
                if not apart and any(
                    get_device_request(role) and not role.resource.implied for role in roles
                ):
                    raise
    return given


def compute_masks(job: JobSpec, given: RankPlaces) -> dict[tuple[str, int], str]:
    """Return, by role and rank, what the workers see that were given devices."""
    if job.device_type == "CPU":
        return {}  # Its devices are slots, whose numbers mean nothing to CUDA.
    found = {}
    for name, workers in given.items():
        role = job.roles[name]
        if not workers[0][1] or not role.auto_visible_device:
            continue
        on_host: dict[str, list[list[str]]] = {}
        for host, own in workers:
            on_host.setdefault(host, []).append(own)
        together = role.kind == "elastic" or role.rank_based_gpu_selection
        for rank, (host, own) in enumerate(workers):
            # Each worker's first device comes first, so that `cuda:LOCAL_RANK` is its own.
            seen = chain(*zip_longest(*on_host[host])) if together else own
            found[name, rank] = ",".join(dict.fromkeys(seen))
    return found


def _size(roles: Iterable[RoleSpec]) -> float:
    """Devices for one group of each."""
    return sum(get_device_request(role) * role.per_group for role in roles)


def _fit(
    roles: Sequence[RoleSpec], hosts: Sequence[str], free: dict[str, dict[str, float]], apart: bool
) -> RankPlaces:
    """All groups of one role, or of collocated ones. What they get is taken from `free`. `apart`: no two ranks of an
    elastic role may share a device."""
    first, before = roles[0], dict(free)
    left = first.total // first.per_group
    low, most = first.nnodes or (1, len(hosts))
    evenly = first.kind == "elastic" and (first.nproc_per_node or low > 1 or most < len(hosts))
    given: RankPlaces = {role.name: [] for role in roles}
    for host in hosts:
        if not left:
            break
        wanted = ceil(left / most) if evenly else left
        groups, rest = _groups(roles, wanted, free[host], apart)
        if len(groups) == wanted or not evenly:
            free[host], left, most = rest, left - len(groups), most - 1
            for name, own in chain(*groups):
                given[name].append((host, own))
    if left:
        raise ConfigError(_lack(roles, {host: before[host] for host in hosts}))
    return given


def _groups(
    roles: Sequence[RoleSpec], wanted: int, free: dict[str, float], apart: bool
) -> tuple[list[list[tuple[str, list[str]]]], dict[str, float]]:
    """As many of the `wanted` groups as fit one host, as (role, devices) of each worker; and what is free then."""
    groups: list[list[tuple[str, list[str]]]] = []
    ranks_on = {role.name: Counter[str]() for role in roles}
    while len(groups) < wanted:
        rest, group, near = dict(free), [], set[str]()
        for role in roles:
            # NCCL refuses two ranks on one GPU, and collocated roles share with each other, not with themselves.
            avoid = ranks_on[role.name] if role.kind == "elastic" else Counter[str]()
            for _ in range(role.per_group):
                own = take_devices(get_device_request(role), rest, avoid, near)
                if own is None or (apart and role.kind == "elastic" and avoid.keys() & own):
                    return groups, free
                avoid.update(own if role.kind == "elastic" or len(roles) > 1 else ())
                near.update(own)
                group.append((role.name, own))
        groups.append(group)
        free = rest
    return groups, free


def take_devices(
    amount: float, free: dict[str, float], avoid: Counter[str], near: set[str]
) -> list[str] | None:
    """Take whole devices, then a fraction of one, out of `free`. None: there is not so much.

    Devices that `avoid` counts least go first, among them those in `near`, then the fullest: others stay whole."""
    own = []
    while amount > 0:
        part = min(1.0, amount)
        fitting = [device for device, room in free.items() if room >= part - 1e-6]
        if not fitting:
            return None
        own.append(min(fitting, key=lambda d: (avoid[d], d not in near, free[d])))
        free[own[-1]] -= part
        amount -= part
    return own


def _lack(roles: Sequence[RoleSpec], free: Mapping[str, Mapping[str, float]]) -> str:
    asked = " and ".join(
        f"{r.name} ({r.total} worker{'s' * (r.total > 1)}, accelerator = {get_device_request(r):.3g})"
        for r in roles
    )
    has = [
        f"{host} {abs(round(sum(own.values()), 2)):g} of {len(own)}" for host, own in free.items()
    ]
    return (
        f"not enough devices for role {asked}: {sum(r.total * get_device_request(r) for r in roles):.3g} are needed; other roles leave free: {', '.join(has[:8])}{', …' * (len(has) > 8)}. "
        "Add hosts or ask for less (fractions and 0 are allowed); a group, and nproc_per_node workers, must fit one host"
    )
