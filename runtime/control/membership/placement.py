"""Finds hosts and devices for actors: of new roles, of lost hosts, and of elastic roles that shrink or grow. Pure.

What is free follows from what reservations and actors hold. An actor has its devices until it is moved or removed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from math import inf

from runtime.control.membership.state import Actor, JobNode, JobState, Role
from runtime.errors import Closed, ConfigError
from runtime.job import Entry, JobSpec, Resource, RoleSpec
from runtime.plan.placement import HostCapacity
from runtime.plan.planning import arrange_roles

Places = list[tuple[int, list[str]]]
"""Node and devices of each rank."""


def place_new(job: JobState, roles: Sequence[Role], node_num: int | None) -> dict[str, Places]:
    """Where these roles would go, by the rules of a plan. Changes nothing; raises `ConfigError`."""
    if all(role.reservation for role in roles):
        return {role.name: _place_on_bundles(job, role) for role in roles}
    usable = sorted(find_usable_nodes(job), key=lambda n: _order(job.nodes[n]))
    if roles[0].per_host:
        assert roles[0].nnodes is not None
        counts = {
            n: job.nodes[n].workers or job.nodes[0].workers for n in usable[: roles[0].nnodes[1]]
        }
        return {roles[0].name: [(n, []) for n, count in counts.items() for _ in range(count)]}
    on, rooms = _by_node(job), {}
    for n in sorted(usable, key=lambda n: len(on[n])):
        node = job.nodes[n]
        taken = _compute_taken_shares(job, n, on[n])
        rooms[n] = HostCapacity(node.name, node.slots, node.role, node.devices, len(on[n]), taken)
    sets = dict.fromkeys(role.collocation for role in roles if role.collocation)
    together = tuple(frozenset(r.name for r in roles if r.collocation == key) for key in sets)
    spec = JobSpec("", {role.name: _spec(role) for role in roles}, together, node_num=node_num)
    _, given = arrange_roles(spec, list(rooms.values()))
    lost_devices = any(node.devices and node.state == "lost" for node in job.nodes)
    for role in roles:
        if lost_devices and role.accelerator and not role.implied and not given[role.name][0][1]:
            raise ConfigError(f"role {role.name}: the hosts that had devices are lost")
    numbers = {room.name: n for n, room in rooms.items()}
    return {name: [(numbers[host], own) for host, own in ranks] for name, ranks in given.items()}


def find_usable_nodes(job: JobState) -> list[int]:
    """Return the numbers of the nodes on which something new may be placed."""
    return [n for n, node in enumerate(job.nodes) if node.state == "up" and not node.spare]


def compute_free_shares(job: JobState) -> dict[int, dict[str, float]]:
    """Return, for each usable node, how much of each of its devices nobody holds."""
    actors = _by_node(job)
    free = {}
    for node in find_usable_nodes(job):
        taken = _compute_taken_shares(job, node, actors[node])
        free[node] = {device: 1.0 - taken[device] for device in job.nodes[node].devices}
    return free


def holders(job: JobState) -> str:
    """Say in words which roles and reservations have devices."""
    held = [
        (role.name, sum(_shares(job, role.actors).values()))
        for role in job.roles.values()
        if not _is_covered(job, role)
    ]
    for reservation in job.reservations.values():
        bundles = sum(len(reserved.devices) for reserved in reservation.nodes)
        held.append((reservation.name, bundles * reservation.gpus_per_bundle))
    return ", ".join(f"{name} holds {amount:.3g}" for name, amount in held if amount)


def promote(job: JobState, spare: int, lost: int) -> None:
    """Let a spare take the place of a node that is lost, or on which a rank keeps failing."""
    new, old = job.nodes[spare], job.nodes[lost]
    new.spare, new.replaces, new.role, new.workers = False, lost, old.role, old.workers
    if old.state == "lost":
        job.say(f"the spare {new.name} replaces {old.name}")
    else:
        job.say(f"{new.name} is no spare any more; {old.name} stays in the job")


def move_homeless(job: JobState) -> None:
    """Move what is due from lost hosts to where it fits: to a spare first, else to the least crowded host."""
    on = _by_node(job)
    for bundle in _bundles(
        job, filter(job.is_unplaced, [a for there in on.values() for a in there])
    ):
        lost = bundle[0].node
        failing = {n for actor in bundle for n in job.roles[actor.role].failing_nodes}
        order = sorted(
            (n in failing, node.replaces != lost, not node.spare, len(on[n]), n)
            for n, node in enumerate(job.nodes)
        )
        for *_, n in order:
            if not on[n] and _has_other_rank(job.nodes[n], job.nodes[lost]):
                continue
            if (devices := _fit(job, bundle, n, on[n])) is not None:
                _move(job, bundle, n, devices, on[n])
                break


def find_bundle(job: JobState, actor: Actor) -> list[Actor]:
    """Return the actors that leave a failing host with this one, itself included.

    Those are all of its role there, so that local ranks get no gaps, and what is collocated with
    them. The list is empty if the actor cannot move.
    """
    role = job.roles[actor.role]
    if role.reservation:
        return []
    together = [
        other
        for other in job.roles.values()
        if other is role or (role.collocation and other.collocation == role.collocation)
    ]
    return [one for other in together for one in other.actors if one.node == actor.node]


def find_stand_in(job: JobState, bundle: list[Actor]) -> int | None:
    """Return an idle node with room for a bundle: a host that has joined, or else a spare."""
    on = _by_node(job)
    old = job.nodes[bundle[0].node]
    failing = {n for actor in bundle for n in job.roles[actor.role].failing_nodes}
    idle = [
        n
        for n, node in enumerate(job.nodes)
        if (node.spare or node.joined) and not on[n] and n not in failing
    ]
    for n in sorted(idle, key=lambda n: job.nodes[n].spare):
        if not _has_other_rank(job.nodes[n], old) and _fit(job, bundle, n, []) is not None:
            return n
    return None


def move_to_stand_in(job: JobState, bundle: list[Actor], n: int) -> None:
    """Move a bundle that has no processes to the node that `find_stand_in` has given."""
    devices = _fit(job, bundle, n, [])
    assert devices is not None
    for name in dict.fromkeys(actor.role for actor in bundle):
        job.roles[name].failing_nodes.append(bundle[0].node)
    job.nodes[n].replaces = bundle[0].node
    _move(job, bundle, n, devices, [])


def resized(job: JobState, role: Role) -> Places | None:
    """The ranks of an elastic role without its lost hosts, and with those that have room; None if they are too few."""
    kept = [(a.node, a.devices) for a in role.actors if not job.is_unplaced(a)]
    if role.kind != "elastic" or role.policy != "gang" or not role.nnodes:
        return kept if len(kept) == len(role.actors) else None
    (fewest, most), nodes = role.nnodes, {node for node, _ in kept}
    others = [n for n, node in enumerate(job.nodes) if not node.spare and n not in nodes]
    others = [n for n in others if n not in role.failing_nodes]
    on = _by_node(job) if others else {}
    pattern = [actor for actor in role.actors if actor.node == role.actors[0].node]
    for n in others:
        more = pattern[:1] * job.nodes[n].workers if role.per_host else []
        more = more or pattern
        wanted = role.per_host or role.nproc_per_node or len(kept) + len(more) <= role.total
        if wanted and len(nodes) < most and (devices := _fit(job, more, n, on[n])) is not None:
            kept += [(n, [devices[old] for old in actor.devices]) for actor in more]
            nodes.add(n)
    if not role.collocation:
        kept.sort(key=lambda place: _order(job.nodes[place[0]]))
    return kept if len(nodes) >= fewest or len(kept) >= len(role.actors) else None


def _order(node: JobNode) -> float:
    return inf if node.order is None else node.order


def _has_other_rank(new: JobNode, old: JobNode) -> bool:
    """Tell whether `new` has come for the workers of another --node-rank than that of `old`."""
    return new.order is not None and old.order is not None and new.order != old.order


def _may_shrink(job: JobState, role: Role) -> bool:
    homes = {actor.node for actor in role.actors if not job.is_unplaced(actor)}
    return role.kind == "elastic" and role.nnodes is not None and len(homes) >= role.nnodes[0]


def _spec(role: Role) -> RoleSpec:
    return RoleSpec(
        role.name, role.kind, Entry("script", ""), role.total, role.per_group,
        resource=Resource(accelerator=role.accelerator, implied=role.implied),
        nnodes=(role.nnodes[0], role.nnodes[1]) if role.nnodes else None,
        nproc_per_node=role.nproc_per_node,
    )  # fmt: skip


def _by_node(job: JobState) -> dict[int, list[Actor]]:
    on = defaultdict[int, list[Actor]](list)
    for actor in job.actors():
        if job.roles[actor.role].policy != "none":
            on[actor.node].append(actor)
    return on


def _place_on_bundles(job: JobState, role: Role) -> Places:
    """Return the places of the bundles that a reservation has assigned to a role."""
    reservation = job.reservations.get(role.reservation)
    if reservation is None or role.name not in reservation.roles:
        raise Closed(f"the cluster of {role.name} is shut down")
    places: Places = []
    for number, bundles in reservation.roles[role.name]:
        reserved = reservation.nodes[number]
        if job.nodes[reserved.node].state != "up":
            raise ConfigError(f"host {job.nodes[reserved.node].name} is lost")
        # The slice is empty in a reservation without GPUs.
        places += [(reserved.node, reserved.devices[bundle : bundle + 1]) for bundle in bundles]
    return places


def _is_covered(job: JobState, role: Role) -> bool:
    """Tell whether a reservation holds the devices of this role for it."""
    return role.reservation in job.reservations


def _compute_taken_shares(job: JobState, node: int, there: Iterable[Actor]) -> dict[str, float]:
    """Return how much of each device of a node is held, by reservations and by the actors `there`."""
    uncovered = [actor for actor in there if not _is_covered(job, job.roles[actor.role])]
    taken = _shares(job, uncovered)
    for reservation in job.reservations.values():
        for reserved in reservation.nodes:
            if reserved.node == node:
                for device in reserved.devices:
                    taken[device] += reservation.gpus_per_bundle
    return taken


def _shares(job: JobState, actors: Iterable[Actor]) -> dict[str, float]:
    """How much of each device these have. An actor's whole devices come first in its list, then its fraction."""
    shares = defaultdict[str, float](float)
    for actor in actors:
        for number, device in enumerate(actor.devices):
            shares[device] += min(1.0, job.roles[actor.role].accelerator - number)
    return shares


def _bundles(job: JobState, actors: Iterable[Actor]) -> list[list[Actor]]:
    """Those that must stay together: a group, or an elastic role's ranks of one host, with what is collocated.
    Those that are hardest to place come first, and last those that their role can do without."""
    movable = [actor for actor in actors if not job.roles[actor.role].reservation]
    roles = [(actor, job.roles[actor.role]) for actor in movable]
    elastic = {(a.node, r.collocation or r.name) for a, r in roles if r.kind == "elastic"}
    bundles = defaultdict[tuple[int, str, int], list[Actor]](list)
    for actor, role in roles:
        unit = actor.node, role.collocation or role.name
        bundles[*unit, -1 if unit in elastic else actor.rank // role.per_group].append(actor)
    keys = sorted(bundles, key=lambda key: (key[2] >= 0, -sum(_shares(job, bundles[key]).values())))
    optional = {name for name, role in job.roles.items() if _may_shrink(job, role)}
    keys.sort(key=lambda key: key[1] in optional)
    return [bundles[key] for key in keys if any(actor.start_pending for actor in bundles[key])]


def _fit(
    job: JobState, bundle: Sequence[Actor], n: int, there: Sequence[Actor]
) -> dict[str, str] | None:
    """For each device of the bundle one of node `n`, so that what was shared stays so. None: it does not fit."""
    node, counts = job.nodes[n], Counter(actor.role for actor in bundle)
    kept_for = job.nodes[bundle[0].node].role
    is_free = node.role is None and (node.spare or node.joined)
    if node.state != "up" or (node.role != kept_for and not is_free):
        return None
    ranks = [actor for actor in there if job.roles[actor.role].kind == "elastic"]
    for name, count in counts.items():
        role = job.roles[name]
        full = node.slots is not None and len(ranks) + count > node.slots
        unlike = role.per_host and node.workers not in (0, count)
        if role.kind == "elastic" and (full or unlike or any(a.role == name for a in ranks)):
            return None
    taken = _compute_taken_shares(job, n, there)
    found = dict[str, str]()
    fullest = sorted(node.devices, key=lambda device: -taken[device])
    for old, share in sorted(_shares(job, bundle).items(), key=lambda item: -item[1]):
        fitting = (d for d in fullest if taken[d] + share <= 1 + 1e-6 and d not in found.values())
        if (new := next(fitting, None)) is None:
            return None
        found[old] = new
    return found


def _move(
    job: JobState, bundle: list[Actor], n: int, devices: dict[str, str], there: list[Actor]
) -> None:
    if job.nodes[n].spare:
        promote(job, n, bundle[0].node)
    for actor in bundle:
        actor.node, actor.host = n, job.nodes[n].name
        actor.devices = [devices[old] for old in actor.devices]
        actor.local_rank = sum(other.role == actor.role for other in there)
        there.append(actor)
        job.roles[actor.role].version = job.announce()
