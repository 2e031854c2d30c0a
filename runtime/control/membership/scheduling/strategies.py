"""Choose a host for each bundle of a reservation, by the reservation's strategy.

    pack            on as few hosts as possible
    spread          on as many hosts as possible
    strict_pack     all on one host
    strict_spread   each on a host of its own

Hosts whose CPUs suffice are preferred. The largest bundles choose first. So "pack" and "spread" may
miss an arrangement in which bundles of different sizes would fill several hosts exactly.

A cluster has a shape in place of a strategy. Its bundles are grouped into *nodes*, which are spread
over the hosts. A cluster's bundle is at most one GPU.
"""

from __future__ import annotations

from collections import Counter
from itertools import accumulate, pairwise
from typing import NamedTuple

from runtime.control.membership.records import ACCELERATOR, Amounts, ClusterShape, Reservation
from runtime.control.membership.scheduling.room import Room, list_allowed_nodes
from runtime.control.membership.state import JobState

_Needs = dict[int, Amounts]
"""The amounts of the bundles that are to be placed, by their indices, the largest first."""


class BundlePlace(NamedTuple):
    """A bundle's node, and its devices there."""

    node: int
    devices: list[str]


BundlePlaces = dict[int, BundlePlace]
"""The place of each bundle, by its index."""


def place_bundles(
    job: JobState, reservation: Reservation, all_rooms: list[Room]
) -> BundlePlaces | None:
    """Find places for all bundles that have none, or return None. The rooms are not changed."""
    cluster = reservation.cluster
    named_hosts = [] if cluster is None else cluster.hosts
    rooms = {node: all_rooms[node] for node in list_allowed_nodes(job, named_hosts)}
    if cluster is not None:
        # Prefer hosts with few cluster nodes, unless the user has named the hosts. Those are taken
        # in the given order.
        crowding = Counter[int]() if named_hosts else _count_cluster_nodes(job)
        return _place_cluster(cluster, reservation.bundles[0].amounts, rooms, crowding)

    unplaced = [
        (index, bundle.amounts)
        for index, bundle in enumerate(reservation.bundles)
        if bundle.node is None
    ]
    needs = dict(sorted(unplaced, key=lambda item: -item[1].get(ACCELERATOR, 0.0)))
    # Count the bundles that are placed already. After the loss of a host, only its own bundles are
    # placed again.
    used = Counter(bundle.node for bundle in reservation.bundles if bundle.node is not None)

    if reservation.strategy == "strict_spread":
        unused_rooms = {node: room for node, room in rooms.items() if node not in used}
        return _place_apart(needs, unused_rooms)
    if reservation.strategy == "strict_pack":
        places = _place_together(needs, rooms, counts_cpus=True)
        return places or _place_together(needs, rooms, counts_cpus=False)

    if reservation.strategy == "spread":
        places = _place_one_by_one(needs, rooms, used, spreads=True)
    else:
        places = _place_together(needs, rooms, counts_cpus=True)
    places = places or _place_one_by_one(needs, rooms, used, spreads=False)
    return places or _place_together(needs, rooms, counts_cpus=False)


def _place_together(
    needs: _Needs, rooms: dict[int, Room], *, counts_cpus: bool
) -> BundlePlaces | None:
    """Put all bundles on one host. The fullest goes first, so that the others stay whole."""
    for node in sorted(rooms, key=lambda node: sum(rooms[node].devices.values())):
        room = rooms[node].copy()
        places = {}
        for index, amounts in needs.items():
            lacks_cpus = counts_cpus and not room.has_cpus_for(amounts)
            devices = None if lacks_cpus else room.take(amounts)
            if devices is None:
                break
            places[index] = BundlePlace(node, devices)
        else:
            return places
    return None


def _place_one_by_one(
    needs: _Needs, rooms: dict[int, Room], used: Counter[int], *, spreads: bool
) -> BundlePlaces | None:
    """Give each bundle the host that has the fewest of the others if `spreads`, else the most."""
    rooms = {node: room.copy() for node, room in rooms.items()}
    used = used.copy()

    def compute_priority(node: int, amounts: Amounts) -> tuple[bool, int, float]:
        room = rooms[node]
        crowding = used[node] if spreads else -used[node]
        return not room.has_cpus_for(amounts), crowding, -sum(room.devices.values())

    places = {}
    for index, amounts in needs.items():
        priorities = {node: compute_priority(node, amounts) for node in rooms}
        for node in sorted(priorities, key=priorities.__getitem__):
            devices = rooms[node].take(amounts)
            if devices is not None:
                places[index] = BundlePlace(node, devices)
                used[node] += 1
                break
        else:
            return None
    return places


def _place_apart(needs: _Needs, rooms: dict[int, Room]) -> BundlePlaces | None:
    """Give each bundle a host of its own. This is a bipartite matching, by augmenting paths."""
    if len(needs) > len(rooms):
        return None
    candidates = {}
    for index, amounts in needs.items():
        fitting = [node for node, room in rooms.items() if room.can_hold(amounts)]
        with_cpus = [node for node in fitting if rooms[node].has_cpus_for(amounts)]
        candidates[index] = list(dict.fromkeys(with_cpus + fitting))

    bundle_by_node: dict[int, int] = {}
    for index in needs:
        if not _match_bundle(index, candidates, bundle_by_node):
            return None

    places = {}
    for node, index in bundle_by_node.items():
        devices = rooms[node].copy().take(needs[index])
        assert devices is not None
        places[index] = BundlePlace(node, devices)
    return places


def _match_bundle(
    new_bundle: int, candidates: dict[int, list[int]], bundle_by_node: dict[int, int]
) -> bool:
    """Give a bundle one of its candidate nodes, moving other bundles to theirs if needed."""
    # Search for an augmenting path, as in bipartite matching. An entry has a bundle that needs a
    # node, and the moves that have displaced it, each as (bundle, node).
    paths: list[tuple[int, list[tuple[int, int]]]] = [(new_bundle, [])]
    visited = set()
    for bundle, moves in paths:  # The list grows meanwhile, which makes the search breadth-first.
        for node in candidates[bundle]:
            if node in visited:
                continue
            visited.add(node)
            longer = [*moves, (bundle, node)]
            if node not in bundle_by_node:
                bundle_by_node.update({target: moved for moved, target in longer})
                return True
            paths.append((bundle_by_node[node], longer))
    return False


# -- clusters -----------------------------------------------------------------------------------


def _count_cluster_nodes(job: JobState) -> Counter[int]:
    """Return how many nodes of clusters each host has."""
    counts = Counter[int]()
    for reservation in job.reservations.values():
        if reservation.cluster is None:
            continue
        bounds = accumulate(reservation.cluster.bundle_counts, initial=0)
        for start, end in pairwise(bounds):
            hosts = {bundle.node for bundle in reservation.bundles[start:end]}
            counts.update(host for host in hosts if host is not None)
    return counts


def _place_cluster(
    cluster: ClusterShape, amounts: Amounts, rooms: dict[int, Room], crowding: Counter[int]
) -> BundlePlaces | None:
    """Spread a cluster's nodes: first away from each other, then away from other clusters."""
    rooms = dict(rooms)
    own_nodes = Counter[int]()
    places: list[BundlePlace] = []
    for node in range(len(cluster.bundle_counts)):
        for host in sorted(rooms, key=lambda host: (own_nodes[host], crowding[host])):
            room = rooms[host].copy()
            devices_by_bundle = _take_cluster_node(cluster, node, amounts, room)
            if devices_by_bundle is not None:
                rooms[host] = room
                own_nodes[host] += 1
                places += [BundlePlace(host, devices) for devices in devices_by_bundle]
                break
        else:
            return None
    return dict(enumerate(places))


def _take_cluster_node(
    cluster: ClusterShape, node: int, amounts: Amounts, room: Room
) -> list[list[str]] | None:
    """Take the bundles of one node out of a room, and return the devices of each, or None."""
    devices_by_bundle = []
    for bundle in range(cluster.bundle_counts[node]):
        allowed = list(room.devices)
        if cluster.gpu_ids:
            gpu_id = cluster.gpu_ids[node][bundle]
            allowed = allowed[gpu_id : gpu_id + 1]
        offered = Room({device: room.devices[device] for device in allowed}, {})
        devices = offered.take(amounts)
        if devices is None:
            return None
        # With `apart`, mark the whole GPU as taken, so that no other bundle gets it. That does no
        # harm, since `room` is only a copy.
        room.subtract({ACCELERATOR: 1.0} if cluster.apart else amounts, devices)
        devices_by_bundle.append(devices)
    return devices_by_bundle
