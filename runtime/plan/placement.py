"""Decide which rank of which role goes to which host.

Elastic roles come first. They fill the hosts in their order, so that the ranks of one host are
neighbours.

Simple roles go one group at a time: to the first host with free slots, or else to the least crowded
host whose slots are not known, or else to the least crowded of all. A slot is no core, so a simple
role is never refused for a lack of slots.

The members of a group share a host. Group i of collocated roles shares the host of group i of the
first of them, and takes no further slots.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from runtime.errors import ConfigError
from runtime.job import JobSpec, RoleSpec


class HostCapacity(NamedTuple):
    """What a host has for a job, and how much of it is in use."""

    name: str
    slots: int | None = None
    """How many workers fit on the host. None means that no limit is known."""
    role: str | None = None
    """The role for which the host is kept."""
    devices: Sequence[str] = ()
    used: int = 0
    """How many slots the roles have that run there already."""
    free: Mapping[str, float] = {}
    """The share of each device that those roles leave free. A device that is missing is whole."""


def select_hosts(
    hosts: Sequence[HostCapacity], role: str = "", named: Sequence[str] = ()
) -> list[HostCapacity]:
    """Return those of the hosts that a request for room may use.

    These are the ones that it has `named`, in that order, or else those that are kept for its
    `role`, or else those that are kept for none.
    """
    if named:
        hosts_by_name = {host.name: host for host in hosts}
        return [hosts_by_name[name] for name in named if name in hosts_by_name]
    kept_for_role = [host for host in hosts if host.role == role]
    return kept_for_role or [host for host in hosts if host.role is None]


class _HostPriority(NamedTuple):
    """The key by which hosts compete for a simple role's next group. The smallest wins."""

    tier: int
    """0 for a host with room, 1 for one whose slots are not known, and 2 for a full one."""
    crowding: int
    host_index: int
    free_slots: int


def place_roles(
    job: JobSpec, hosts: Sequence[HostCapacity], settled: Mapping[str, list[str]] = {}
) -> dict[str, list[str]]:
    """Return, by role, the host of every rank. Raise `ConfigError` if a role does not fit.

    `settled` has the hosts of the roles that go where their devices are.
    """
    used_slots = {host.name: host.used for host in hosts}
    placed: dict[str, list[str]] = {}
    for role in sorted(job.roles.values(), key=lambda role: role.kind != "elastic"):
        allowed = select_hosts(hosts, role.name)
        if not allowed:
            raise ConfigError(f"role {role.name}: every host is kept for another role")

        partner = _find_placed_partner(job, role, placed)
        if partner is not None:
            placed[role.name] = []
            for group_host in placed[partner.name][:: partner.per_group]:
                placed[role.name] += [group_host] * role.per_group
            continue

        if role.name in settled:
            placed[role.name] = settled[role.name]
        elif role.kind == "elastic":
            placed[role.name] = _place_elastic_role(role, allowed, used_slots)
        else:
            placed[role.name] = _place_simple_role(role, allowed, used_slots)
        for host in placed[role.name]:
            used_slots[host] += 1
    return placed


def _find_placed_partner(
    job: JobSpec, role: RoleSpec, placed: Mapping[str, object]
) -> RoleSpec | None:
    """Return a role that is collocated with this one and has been placed already."""
    collocated = next((names for names in job.collocations if role.name in names), frozenset())
    for name, other in job.roles.items():
        if name in collocated and name in placed:
            return other
    return None


def _place_elastic_role(
    role: RoleSpec, allowed: Sequence[HostCapacity], used_slots: Mapping[str, int]
) -> list[str]:
    """Give each host of an elastic role as many ranks as the role says, or as there is room for."""
    _, most_hosts = role.nnodes or (1, 1)
    hosts = allowed[:most_hosts]
    free_slots = [_count_free_slots(host, used_slots) for host in hosts]
    if role.nproc_per_node is not None:
        counts = [role.nproc_per_node] * len(hosts)
    elif all(free is None for free in free_slots):
        counts = _divide_ranks_evenly(role, len(hosts))
    else:
        counts = _fill_hosts_in_order(role, free_slots)

    ranks: list[str] = []
    for host, free, count in zip(hosts, free_slots, counts, strict=True):
        if free is not None and count > free:
            raise ConfigError(
                f"role {role.name}: {count} workers do not fit on {host.name}, which has "
                f"{free} of {host.slots} slots free"
            )
        ranks += [host.name] * count

    if len(ranks) < role.total:
        room = ", ".join(f"{host.name} {count}" for host, count in zip(hosts, counts, strict=True))
        problem = f"total = {role.total}, but the hosts have room for {len(ranks)} ({room})"
        if len(allowed) > most_hosts:
            problem += f"; nnodes = {most_hosts} keeps it off the others"
        raise ConfigError(f"role {role.name}: {problem}")
    return ranks


def _count_free_slots(host: HostCapacity, used_slots: Mapping[str, int]) -> int | None:
    """Return how many slots of a host are free, or None if it has no known limit."""
    if host.slots is None:
        return None
    return max(0, host.slots - used_slots[host.name])


def _divide_ranks_evenly(role: RoleSpec, host_count: int) -> list[int]:
    """Return how many ranks each host gets if the groups are divided as evenly as possible."""
    groups_each, extra_groups = divmod(role.total // role.per_group, host_count)
    group_counts = [groups_each + 1] * extra_groups + [groups_each] * (host_count - extra_groups)
    return [groups * role.per_group for groups in group_counts]


def _fill_hosts_in_order(role: RoleSpec, free_slots: Sequence[int | None]) -> list[int]:
    """Return how many ranks each host gets if the hosts are filled in turn with whole groups."""
    counts = []
    ranks_left = role.total
    for free in free_slots:
        room = role.total if free is None else free
        count = min(ranks_left, room - room % role.per_group)
        counts.append(count)
        ranks_left -= count
    return counts


def _place_simple_role(
    role: RoleSpec, hosts: Sequence[HostCapacity], used_slots: Mapping[str, int]
) -> list[str]:
    """Give each group of a simple role the first host with room, or else the least crowded one."""

    def compute_priority(index: int, free_slots: int) -> _HostPriority:
        if free_slots >= role.per_group:
            return _HostPriority(0, 0, index, free_slots)
        tier = 1 if hosts[index].slots is None else 2
        return _HostPriority(tier, -free_slots, index, free_slots)

    heap = [
        compute_priority(index, (host.slots or 0) - used_slots[host.name])
        for index, host in enumerate(hosts)
    ]
    heapq.heapify(heap)
    ranks: list[str] = []
    for _ in range(role.total // role.per_group):
        best = heap[0]
        ranks += [hosts[best.host_index].name] * role.per_group
        heapq.heapreplace(heap, compute_priority(best.host_index, best.free_slots - role.per_group))
    return ranks
