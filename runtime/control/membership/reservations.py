"""Reserve GPUs ahead of the roles that will use them, and divide them among those roles.

A reservation is what a `VirtualCluster` is in the master: some *bundles* on each of some nodes. A
bundle is a share of one GPU or, without GPUs, a place for one worker. These requests make its life:

    ReserveBundles       finds hosts and GPUs for all bundles or for none; it may wait for room
    AssignBundles        gives bundles to a role's name
    AddRoles             starts a role on the bundles of its name (`Role.reservation`)
    VacateBundles        takes that name's bundles back
    ReleaseReservation   ends the reservation, as does the end of the process that made it

In this file a *node* is one of a reservation, and a *host* is the number of a node of the job.

A role that outlives its reservation holds its GPUs itself, like any other role.
"""

from __future__ import annotations

from collections import Counter

from runtime.control.membership import placement
from runtime.control.membership.records import (
    ACCELERATOR,
    Bundle,
    Reservation,
    ReservedNode,
    TiedBundles,
)
from runtime.control.membership.reservation_messages import (
    AssignBundles,
    ReleaseReservation,
    ReserveBundles,
    VacateBundles,
)
from runtime.control.membership.state import JobState, WaitingRequest
from runtime.control.state_machine import CallId, Fail, Reply
from runtime.errors import Closed, ConfigError, MisuseError, ResourceInsufficientError, join_names
from runtime.plan.devices import take_devices

_BundleLoads = Counter[tuple[int, int]]
"""For each bundle, keyed by its node and number, how many roles it is assigned to."""


def reserve_bundles(job: JobState, request: ReserveBundles, call: CallId) -> None:
    """Make a reservation and answer `call`, or keep the request if it is to wait for room."""
    if not 0 < request.gpus_per_bundle <= 1:
        raise MisuseError(
            f"a bundle is at most one GPU and more than none, not {request.gpus_per_bundle:g}"
        )
    if request.key in job.reservations:
        raise MisuseError(f"{request.name} is reserved already")
    if job.stage != "running":
        raise Closed(f"the job is {job.stage}: nothing is reserved for {request.name}")

    try:
        nodes = _place_reserved_nodes(job, request, placement.compute_free_device_shares(job))
    except ConfigError as error:
        if not _may_reservation_fit_later(job, request):
            raise ResourceInsufficientError(str(error)) from None
        # The GPUs of a group whose cluster is gone are about to be free, so any request waits.
        is_room_coming = any(map(job.is_orphaned, job.roles.values()))
        if not request.wait and not is_room_coming:
            raise ResourceInsufficientError(f"{error}; wait=True waits for room") from None
        job.waiting_requests.append(WaitingRequest(call, request, str(error)))
        return

    bundles = []
    for reserved in nodes:
        for device in reserved.devices:
            bundles.append(Bundle({ACCELERATOR: request.gpus_per_bundle}, reserved.node, [device]))
    job.reservations[request.key] = Reservation(request.name, call.client, bundles, nodes)
    job.effects.append(Reply(call, nodes))


def assign_bundles(job: JobState, request: AssignBundles) -> list[TiedBundles]:
    """Give a role its bundles, the least used ones first. Raise `ResourceInsufficientError`."""
    reservation = job.reservations.get(request.key)
    if reservation is None:
        raise Closed(f"the cluster of {request.role} is shut down")
    loads = _BundleLoads()
    for assigned in reservation.roles.values():
        loads.update(_list_bundles(assigned))
    max_roles = request.max_roles or len(reservation.roles) + 1
    chosen = request.tied or _choose_bundles(reservation, loads, request.counts, max_roles)

    is_full = any(loads[bundle] >= max_roles for bundle in _list_bundles(chosen))
    # Without GPUs and without a limit of the user's, roles simply share the CPUs.
    is_limited = bool(reservation.nodes[0].devices) or max_roles > 1
    if is_full and is_limited:
        advice = f"max_colocated_worker_groups is {max_roles}"
        if max_roles == 1:
            advice = "enable_colocation=True lets groups share them"
        holders = join_names(list(reservation.roles))
        raise ResourceInsufficientError(
            f"{holders} has these bundles of {reservation.name}; {advice}"
        )
    reservation.roles[request.role] = chosen
    return chosen


def vacate_bundles(job: JobState, request: VacateBundles) -> None:
    """Take back the bundles of a role, if it has any."""
    reservation = job.reservations.get(request.key)
    if reservation is not None:
        reservation.roles.pop(request.role, None)


def release_reservation(job: JobState, request: ReleaseReservation) -> None:
    """End a reservation, or the waiting request for it, if there is one."""
    if request.key in job.reservations:
        job.end_reservation(request.key)
    for waiting in list(job.waiting_requests):
        if isinstance(waiting.request, ReserveBundles) and waiting.request.key == request.key:
            job.waiting_requests.remove(waiting)
            error = Closed(f"{waiting.request.name} was shut down while it waited for room")
            job.effects.append(Fail(waiting.call, error))


def _list_bundles(tied: list[TiedBundles]) -> list[tuple[int, int]]:
    """Return the node and the number of each single bundle."""
    singles = []
    for node, bundles in tied:
        singles += [(node, bundle) for bundle in bundles]
    return singles


def _choose_bundles(
    reservation: Reservation, loads: _BundleLoads, counts: list[int], max_roles: int
) -> list[TiedBundles]:
    """Choose `counts` bundles of each node. By default choose the free ones, or all if none is
    free.
    """
    sizes = [node.bundle_count for node in reservation.nodes]
    if not counts:
        free_counts = []
        for node, size in enumerate(sizes):
            free_counts.append(sum(loads[node, bundle] < max_roles for bundle in range(size)))
        counts = free_counts if any(free_counts) else sizes

    chosen: list[TiedBundles] = []
    for node, count in enumerate(counts):
        by_load = sorted((loads[node, bundle], bundle) for bundle in range(sizes[node]))
        least_used = sorted(bundle for _, bundle in by_load[:count])
        chosen += [(node, [bundle]) for bundle in least_used]
    return chosen


def _may_reservation_fit_later(job: JobState, request: ReserveBundles) -> bool:
    """Return whether waiting can help a reservation: a host can join, or it would fit if all GPUs
    were free.
    """
    # The agent of a job that stays on one host has no IP address.
    if any(host.ip for host in job.nodes):
        return True
    all_free = {number: dict.fromkeys(host.devices, 1.0) for number, host in enumerate(job.nodes)}
    try:
        _place_reserved_nodes(job, request, all_free)
    except ConfigError:
        return False
    return True


def _place_reserved_nodes(
    job: JobState, request: ReserveBundles, free: dict[int, dict[str, float]]
) -> list[ReservedNode]:
    """Choose a host for each node of a reservation, and take its GPUs out of the `free` shares.

    Raise `ConfigError` if a node fits on no host.
    """
    usable = _find_usable_hosts(job, request)
    on_gpus = request.use_gpus
    if on_gpus is None:
        on_gpus = any(job.nodes[host].devices for host in usable)

    # Nodes are spread: first away from each other, then away from other reservations. Hosts that
    # the user has named are taken in their order.
    own_nodes = Counter[int]()
    other_nodes = Counter[int]()
    if not request.hosts:
        for other in job.reservations.values():
            other_nodes.update(reserved.node for reserved in other.nodes)

    placed: list[ReservedNode] = []
    for node, count in enumerate(request.bundle_counts):
        for host in sorted(usable, key=lambda host: (own_nodes[host], other_nodes[host])):
            devices = _take_gpus_for_bundles(request, node, free[host]) if on_gpus else []
            if devices is not None:
                break
        else:
            raise ConfigError(_describe_gpu_shortage(job, request, node, usable, placed))
        own_nodes[host] += 1
        if count:
            placed.append(ReservedNode(host, count, devices))
    return placed


def _find_usable_hosts(job: JobState, request: ReserveBundles) -> list[int]:
    """Return the hosts that the request names, or else all on which something may be placed."""
    numbers = {job.nodes[number].name: number for number in placement.find_usable_nodes(job)}
    unknown = [name for name in request.hosts if name not in numbers]
    if unknown:
        # This is no lack of room, so a request does not wait for it to change.
        known = join_names(list(numbers), 8)
        raise ResourceInsufficientError(
            f"{request.name}: the job has {known}, not {join_names(unknown, 8)}. "
            "Its hosts are those of the cluster that is used first, as far as they can be reached"
        )
    return [numbers[name] for name in request.hosts or numbers]


def _take_gpus_for_bundles(
    request: ReserveBundles, node: int, free: dict[str, float]
) -> list[str] | None:
    """Take a GPU for each bundle of a node out of a host's `free` shares.

    Return None, and take nothing, if they do not all fit.
    """
    all_devices = list(free)
    remaining = dict(free)
    taken: list[str] = []
    for bundle in range(request.bundle_counts[node]):
        allowed = all_devices
        if request.gpu_ids:
            gpu_id = request.gpu_ids[node][bundle]
            allowed = all_devices[gpu_id : gpu_id + 1]
        offered = {device: remaining[device] for device in allowed}
        devices = take_devices(request.gpus_per_bundle, offered, Counter(), set())
        if devices is None:
            return None
        (device,) = devices
        # Only this request sees `free`, so a GPU that it must not use again can count as full.
        remaining[device] = 0.0 if request.apart else offered[device]
        taken.append(device)
    free.update(remaining)
    return taken


def _describe_gpu_shortage(
    job: JobState, request: ReserveBundles, node: int, usable: list[int], placed: list[ReservedNode]
) -> str:
    """Explain why no host has room for a node, and who holds the GPUs."""
    count = request.bundle_counts[node]
    if request.gpus_per_bundle < 1:
        needed = f"{count} × {request.gpus_per_bundle:.3g} GPUs free"
    elif count > 1:
        needed = f"{count} GPUs free"
    else:
        needed = f"{count} GPU free"
    if request.gpu_ids:
        needed += f" at gpu_ids={request.gpu_ids[node]}, counted from 0,"
    elif request.apart and request.gpus_per_bundle < 1:
        needed += ", on different GPUs as NCCL needs them,"

    sizes = [f"{job.nodes[host].name} has {len(job.nodes[host].devices)}" for host in usable]
    parts = [f"no host has {needed} for node {node} of {request.name}: {join_names(sizes, 8)}"]
    holders = placement.describe_device_holders(job)
    if holders:
        parts.append(holders)
    own_gpus = sum(len(reserved.devices) for reserved in placed) * request.gpus_per_bundle
    if own_gpus:
        parts.append(f"its earlier nodes take {own_gpus:.3g}")
    return "; ".join(parts)
