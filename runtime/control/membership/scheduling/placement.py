"""Find hosts and devices for the actors of new roles, of lost hosts, and of roles that resize.

`room.py` counts what is free. A *unit* is a list of actors of one host that can only move together.

The workers of a `per_group` group stay together, and so do collocated roles. An elastic role needs
a host on which it has no ranks yet, and does not shrink to make room for another role.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cache
from math import inf
from typing import NamedTuple

from runtime.control.membership.records import Actor, JobNode, Role
from runtime.control.membership.scheduling.room import FreeRoom, find_usable_nodes
from runtime.control.membership.state import JobState, Places
from runtime.errors import Closed, ConfigError
from runtime.job import Entry, JobSpec, Resource, RoleSpec
from runtime.plan.devices import SHARE_TOLERANCE, list_device_shares
from runtime.plan.placement import HostCapacity
from runtime.plan.planning import arrange_roles

_WHOLE_HOST_GROUP = -1
"""The group number that stands for all ranks of a role on one host."""


class _UnitKey(NamedTuple):
    """The key that is equal for the actors of one unit, which must move to another host
    together.
    """

    node: int
    roles: str
    """The name of the actors' role, or the key that their collocated roles share."""
    group: int


# -- new roles ----------------------------------------------------------------------------------


def place_new_roles(
    job: JobState, roles: Sequence[Role], node_num: int | None
) -> dict[str, Places]:
    """Return where a plan would put these roles. Raise `ConfigError` if they do not fit."""
    if all(role.reservation for role in roles):
        return {role.name: _place_on_bundles(job, role) for role in roles}
    nodes_by_host = find_usable_nodes(job)
    usable = sorted(nodes_by_host.values(), key=lambda node: _get_node_sort_key(job.nodes[node]))
    if roles[0].per_host:
        return {roles[0].name: _place_ranks_per_host(job, roles[0], usable)}

    capacities = _compute_host_capacities(job, usable)
    _, ranks_by_role = arrange_roles(_make_job_spec(roles, node_num), capacities)

    # Refuse a role that needs devices but got none, if hosts with devices are lost. Planning lets a
    # role run without devices when no host has any, which would hide the loss.
    if any(node.devices and node.state == "lost" for node in job.nodes):
        for role in roles:
            _, first_devices = ranks_by_role[role.name][0]
            if role.accelerator and not role.implied and not first_devices:
                raise ConfigError(f"role {role.name}: the hosts that had devices are lost")

    places = {}
    for name, ranks in ranks_by_role.items():
        places[name] = [(nodes_by_host[host], devices) for host, devices in ranks]
    return places


def _place_on_bundles(job: JobState, role: Role) -> Places:
    """Return the places of the bundles that a cluster has given to a worker group."""
    reservation = job.reservations.get(role.reservation)
    if reservation is None or not role.bundles:
        raise Closed(f"the cluster of {role.name} is shut down")
    places: Places = []
    for index in role.bundles:
        bundle = reservation.bundles[index]
        assert bundle.node is not None, "a cluster starts no group before it is placed"
        if job.nodes[bundle.node].state != "up":
            raise ConfigError(f"host {job.nodes[bundle.node].name} is lost")
        places.append((bundle.node, bundle.devices))
    return places


def _place_ranks_per_host(job: JobState, role: Role, usable: list[int]) -> Places:
    """Give each host as many ranks as it has asked for, as torchrun does."""
    assert role.nnodes is not None
    _, most_hosts = role.nnodes
    places: Places = []
    for node in usable[:most_hosts]:
        count = job.nodes[node].workers or job.nodes[0].workers
        places += [(node, []) for _ in range(count)]
    return places


def _compute_host_capacities(job: JobState, usable: list[int]) -> list[HostCapacity]:
    """Return each usable node's slots and devices, and how much of them is taken, least crowded
    first.
    """
    free = FreeRoom(job)
    capacities = []
    for number in usable:
        node = job.nodes[number]
        used_slots = len(free.residents[number])
        free_shares = free.hosts[number].devices
        capacities.append(
            HostCapacity(node.name, node.slots, node.role, node.devices, used_slots, free_shares)
        )
    return sorted(capacities, key=lambda capacity: capacity.used)


def _make_job_spec(roles: Sequence[Role], node_num: int | None) -> JobSpec:
    """Rebuild as much of a `JobSpec` with these roles as a plan needs to place them."""
    collocated = defaultdict[str, set[str]](set)
    for role in roles:
        if role.collocation:
            collocated[role.collocation].add(role.name)
    collocations = tuple(frozenset(names) for names in collocated.values())
    role_specs = {role.name: _make_role_spec(role) for role in roles}
    return JobSpec("", role_specs, collocations, node_num=node_num)


def _make_role_spec(role: Role) -> RoleSpec:
    """Rebuild the size and the devices of a role's `RoleSpec`. Its entry does not matter here."""
    return RoleSpec(
        role.name,
        role.kind,
        Entry("script", ""),
        role.total,
        role.per_group,
        resource=Resource(accelerator=role.accelerator, implied=role.implied),
        nnodes=(role.nnodes[0], role.nnodes[1]) if role.nnodes else None,
        nproc_per_node=role.nproc_per_node,
    )


# -- lost hosts ---------------------------------------------------------------------------------


def promote_spare(job: JobState, spare: int, replaced: int) -> None:
    """Let a spare take the place of a node that is lost, or on which a rank keeps failing."""
    new = job.nodes[spare]
    old = job.nodes[replaced]
    new.spare = False
    new.replaces = replaced
    new.role = old.role
    new.workers = old.workers
    if old.state == "lost":
        job.notify_user(f"the spare {new.name} replaces {old.name}")
    else:
        job.notify_user(f"{new.name} is not a hot spare any more; {old.name} stays in the job")


def move_unplaced_actors(job: JobState) -> None:
    """Move the actors that are to start again from their lost hosts to hosts where they fit."""
    free = FreeRoom(job)
    for unit in _split_into_movable_units(job, filter(job.is_unplaced, job.iter_actors())):
        lost_node = job.nodes[unit[0].node]
        for node in _sort_destination_nodes(job, unit, free):
            if not free.residents[node] and _has_other_node_rank(job.nodes[node], lost_node):
                continue
            new_devices = _map_devices_onto_node(job, unit, node, free)
            if new_devices is not None:
                _move_actors_to_node(job, unit, node, new_devices, free)
                break


def _split_into_movable_units(job: JobState, actors: Iterable[Actor]) -> list[list[Actor]]:
    """Divide the actors of lost hosts into units, and return the units that are to start again.

    A unit is a group, or an elastic role's ranks of one host, with what is collocated with it.
    """
    movable = [actor for actor in actors if _is_moved_in_units(job.roles[actor.role])]

    def make_whole_host_key(actor: Actor) -> _UnitKey:
        role = job.roles[actor.role]
        return _UnitKey(actor.node, role.collocation or role.name, _WHOLE_HOST_GROUP)

    elastic_keys = {
        make_whole_host_key(actor) for actor in movable if job.roles[actor.role].kind == "elastic"
    }
    units = defaultdict[_UnitKey, list[Actor]](list)
    for actor in movable:
        key = make_whole_host_key(actor)
        if key not in elastic_keys:
            key = key._replace(group=actor.rank // job.roles[actor.role].per_group)
        units[key].append(actor)

    # Place first the units that are hardest to place, and last those that their role can do
    # without.
    shrinkable_roles = {name for name, role in job.roles.items() if _may_role_shrink(job, role)}
    missing = set(job.list_missing_names())

    def compute_priority(key: _UnitKey) -> tuple[bool, bool, float]:
        device_count = sum(_sum_device_shares(job, units[key]).values())
        is_dispensable = key.roles in shrinkable_roles or all(
            actor.name in missing for actor in units[key]
        )
        return is_dispensable, key.group != _WHOLE_HOST_GROUP, -device_count

    ordered_units = [units[key] for key in sorted(units, key=compute_priority)]
    return [unit for unit in ordered_units if _has_pending_start(unit)]


def _is_moved_in_units(role: Role) -> bool:
    """Return whether this file moves a role. A group never moves, and `pending.py` moves a
    temporary role.
    """
    return not role.reservation and role.temporary is None


def _has_pending_start(unit: list[Actor]) -> bool:
    return any(actor.start_pending for actor in unit)


def _may_role_shrink(job: JobState, role: Role) -> bool:
    """Return whether an elastic role still has enough hosts without its lost ones."""
    if role.kind != "elastic" or role.nnodes is None:
        return False
    living_nodes = {actor.node for actor in role.actors if not job.is_unplaced(actor)}
    return len(living_nodes) >= role.nnodes[0]


def _sort_destination_nodes(job: JobState, unit: list[Actor], free: FreeRoom) -> list[int]:
    """Sort all nodes by how well they suit a unit: actors that must leave a lost host together.

    First comes the spare that has replaced that host, then other spares, then the least crowded
    host. Hosts on which the unit's roles have kept failing come last.
    """
    failing_nodes = _collect_failing_nodes(job, unit)

    def compute_priority(number: int) -> tuple[bool, bool, bool, int]:
        node = job.nodes[number]
        is_replacement = node.replaces == unit[0].node
        crowding = len(free.residents[number])
        return number in failing_nodes, not is_replacement, not node.spare, crowding

    return sorted(range(len(job.nodes)), key=compute_priority)


# -- failing hosts ------------------------------------------------------------------------------


def list_actors_moving_with(job: JobState, actor: Actor) -> list[Actor]:
    """Return the actors that must move to another host together with `actor`, including itself.

    These are all actors of its role on its host, so that local ranks get no gaps, and the actors
    that are collocated with them. The list is empty if `actor` cannot move.
    """
    role = job.roles[actor.role]
    if not _is_moved_in_units(role):
        return []
    unit = []
    for other in job.roles.values():
        is_collocated = role.collocation and other.collocation == role.collocation
        if other is role or is_collocated:
            unit += [neighbour for neighbour in other.actors if neighbour.node == actor.node]
    return unit


def find_replacement_node(job: JobState, unit: list[Actor]) -> int | None:
    """Return an idle node with room for a unit of actors that move together: a host that has
    joined, or else a spare.
    """
    free = FreeRoom(job)
    failing_nodes = _collect_failing_nodes(job, unit)
    idle_nodes = [
        number
        for number, node in enumerate(job.nodes)
        if (node.spare or node.joined)
        and not free.residents[number]
        and number not in failing_nodes
    ]
    for number in sorted(idle_nodes, key=lambda number: job.nodes[number].spare):
        if _has_other_node_rank(job.nodes[number], job.nodes[unit[0].node]):
            continue
        if _map_devices_onto_node(job, unit, number, free) is not None:
            return number
    return None


def move_to_replacement_node(job: JobState, unit: list[Actor], stand_in: int) -> None:
    """Move a unit of stopped actors to the node that `find_replacement_node` has returned."""
    failing_node = unit[0].node
    free = FreeRoom(job)
    new_devices = _map_devices_onto_node(job, unit, stand_in, free)
    assert new_devices is not None
    for name in dict.fromkeys(actor.role for actor in unit):
        job.roles[name].failing_nodes.append(failing_node)
    job.nodes[stand_in].replaces = failing_node
    _move_actors_to_node(job, unit, stand_in, new_devices, free)


def _collect_failing_nodes(job: JobState, unit: list[Actor]) -> set[int]:
    """Return the nodes that the roles of these actors have left because they kept failing there."""
    failing_nodes: set[int] = set()
    for actor in unit:
        failing_nodes.update(job.roles[actor.role].failing_nodes)
    return failing_nodes


# -- elastic roles ------------------------------------------------------------------------------


def resize_role(job: JobState, role: Role) -> Places | None:
    """Return the places that a role would have at its next start, or None if they are too few.

    Only an elastic gang changes its size. It gives up its lost hosts and takes those with room. A
    role with `min_total` starts without its missing actors, which keep their ranks.
    """
    places = [(actor.node, actor.devices) for actor in role.actors if not job.is_unplaced(actor)]
    if role.kind != "elastic" or role.policy != "gang" or not role.nnodes:
        return places if len(places) >= (role.min_total or len(role.actors)) else None

    fewest_hosts, most_hosts = role.nnodes
    nodes = {node for node, _ in places}
    candidates = [
        number
        for number, node in enumerate(job.nodes)
        if not node.spare and number not in nodes and number not in role.failing_nodes
    ]
    # Compute the free room lazily, since that goes through every actor of the job.
    get_free_room = cache(lambda: FreeRoom(job))

    # A new host gets ranks like those on the host of rank 0, or as many as it has asked for.
    first_host_ranks = [actor for actor in role.actors if actor.node == role.actors[0].node]
    for number in candidates:
        new_ranks = first_host_ranks
        if role.per_host and job.nodes[number].workers:
            new_ranks = first_host_ranks[:1] * job.nodes[number].workers
        has_fixed_total = not role.per_host and not role.nproc_per_node
        if has_fixed_total and len(places) + len(new_ranks) > role.total:
            continue
        if len(nodes) >= most_hosts:
            break
        new_devices = _map_devices_onto_node(job, new_ranks, number, get_free_room())
        if new_devices is None:
            continue
        for actor in new_ranks:
            places.append((number, [new_devices[device] for device in actor.devices]))
        nodes.add(number)

    # Sort the ranks by host, unless the role is collocated. Collocated ranks must keep their order,
    # since each is paired with a fixed group of the other role.
    if not role.collocation:
        places.sort(key=lambda place: _get_node_sort_key(job.nodes[place[0]]))
    if len(nodes) >= fewest_hosts or len(places) >= len(role.actors):
        return places
    return None


# -- fitting and moving a unit ------------------------------------------------------------------


def _map_devices_onto_node(
    job: JobState, unit: Sequence[Actor], number: int, free: FreeRoom
) -> dict[str, str] | None:
    """Map each device of the moving actors to one of node `number`, so that shared devices stay
    shared.

    Return None if the unit does not fit.
    """
    node = job.nodes[number]
    if node.state != "up":
        return None
    is_kept_for_same_role = node.role == job.nodes[unit[0].node].role
    takes_any_role = node.role is None and (node.spare or node.joined)
    if not is_kept_for_same_role and not takes_any_role:
        return None
    if not _has_slots_for_elastic_ranks(job, unit, node, free.residents[number]):
        return None

    # The largest shares are placed first, each on the fullest device that has room.
    free_shares = free.hosts[number].devices
    unused_devices = sorted(node.devices, key=lambda device: free_shares[device])
    shares = _sum_device_shares(job, unit)
    new_devices = {}
    for old_device in sorted(shares, key=lambda device: -shares[device]):
        for device in unused_devices:
            if shares[old_device] <= free_shares[device] + SHARE_TOLERANCE:
                new_devices[old_device] = device
                unused_devices.remove(device)
                break
        else:
            return None
    return new_devices


def _has_slots_for_elastic_ranks(
    job: JobState, unit: Sequence[Actor], node: JobNode, residents: Sequence[str]
) -> bool:
    """Return whether a node has slots for the elastic ranks among the moving actors. Others need
    none.
    """
    elastic_residents = [name for name in residents if job.roles[name].kind == "elastic"]
    for name, count in Counter(actor.role for actor in unit).items():
        role = job.roles[name]
        if role.kind != "elastic":
            continue
        is_full = node.slots is not None and len(elastic_residents) + count > node.slots
        wants_other_count = role.per_host and node.workers not in (0, count)
        if is_full or wants_other_count or name in elastic_residents:
            return False
    return True


def _move_actors_to_node(
    job: JobState, unit: list[Actor], number: int, new_devices: dict[str, str], free: FreeRoom
) -> None:
    """Move the actors in `unit` to node `number`, and take their room out of `free`."""
    if job.nodes[number].spare:
        promote_spare(job, number, unit[0].node)
    for actor in unit:
        role = job.roles[actor.role]
        devices = [new_devices[device] for device in actor.devices]
        job.move_actor(actor, number, devices, local_rank=free.residents[number].count(role.name))
        free.hold(role.name, number, role.needs, devices)
        free.residents[number].append(role.name)
        role.version = job.publish_membership_update()


def _get_node_sort_key(node: JobNode) -> float:
    """Return the key that sorts nodes by their `--node-rank`, and those without one last."""
    return inf if node.order is None else node.order


def _has_other_node_rank(new: JobNode, old: JobNode) -> bool:
    """Return whether both hosts were given a `--node-rank`, and the two differ."""
    return new.order is not None and old.order is not None and new.order != old.order


def _sum_device_shares(job: JobState, actors: Iterable[Actor]) -> dict[str, float]:
    """Return the fraction of each device that these actors hold. Any other device maps to 0."""
    shares = defaultdict[str, float](float)
    for actor in actors:
        for device, share in list_device_shares(job.roles[actor.role].accelerator, actor.devices):
            shares[device] += share
    return shares
