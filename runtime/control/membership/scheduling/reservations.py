"""Keep the reservations, and the amounts that hosts offer.

A reservation exists at once. It is *pending* until all its bundles fit, and holds nothing
meanwhile. It ends on request, or with the process that made it.

`runtime.reserve` makes one for temporary roles, and a `VirtualCluster` one for its worker groups.
Bundles whose host is lost become pending again, except a cluster's, since a group never moves.

The maker of a reservation chooses its key, so it can release one whose answer it has stopped
waiting for.
"""

from __future__ import annotations

from runtime.base.text.phrases import fold_names
from runtime.control.membership.records import ACCELERATOR, Bundle, ClusterShape, Reservation
from runtime.control.membership.reservation_messages import (
    AddReservation,
    HostSummary,
    OfferAmounts,
    ReservationSummary,
)
from runtime.control.membership.scheduling import strategies
from runtime.control.membership.scheduling.room import (
    FreeRoom,
    Room,
    check_amounts,
    find_usable_nodes,
)
from runtime.control.membership.state import JobState, make_reservation_topic
from runtime.errors import (
    Closed,
    MisuseError,
    NameTakenError,
    ResourceInsufficientError,
    join_names,
)
from runtime.plan.devices import SHARE_TOLERANCE

_MAX_NAMES = 8
_MAX_DEVICES_PER_HOST = 1024


def add_reservation(job: JobState, request: AddReservation, caller: str) -> ReservationSummary:
    """Record a reservation, and place it if it fits now."""
    _check_request(job, request)
    reservation = Reservation(
        name=f"the reservation {request.alias or request.key}",
        owner=caller if request.owned else "",
        bundles=[Bundle(amounts) for amounts in request.bundles],
        strategy=request.strategy,
        cluster=request.cluster,
        alias=request.alias,
        namespace=request.namespace,
        pending_since=job.now,
    )
    if request.cluster is not None:
        check_named_hosts(job, request.cluster)
        reservation.name = request.cluster.name
        if not _is_on_gpus(job, request.cluster):
            reservation.bundles = [Bundle({}) for _ in request.bundles]
    job.reservations[request.key] = reservation
    try_to_place(job, request.key, FreeRoom(job))
    return summarize_reservation(job, request.key)


def _check_request(job: JobState, request: AddReservation) -> None:
    if job.stage != "running":
        raise Closed(f"the job is {job.stage}: nothing is reserved")
    if not request.bundles:
        raise MisuseError("a reservation needs a bundle; write, for example, [{'accelerator': 1}]")
    for index, amounts in enumerate(request.bundles):
        check_amounts(f"bundle {index}", amounts)
        if not any(amounts.values()):
            raise MisuseError(f"bundle {index} is empty; write, for example, {{'accelerator': 1}}")
        if amounts.get(ACCELERATOR, 0) > _MAX_DEVICES_PER_HOST:
            raise MisuseError(
                f"bundle {index} has more devices than any host; a bundle has one host"
            )
    if request.key in job.reservations or request.key in job.released_reservations:
        raise MisuseError(f"there is a reservation {request.key} already")
    if request.alias is not None and find_reservation(job, request.alias, request.namespace):
        raise NameTakenError(
            f"a reservation in the namespace {request.namespace!r} has the alias "
            f"{request.alias!r} already; release it, or choose another alias"
        )


def check_named_hosts(job: JobState, cluster: ClusterShape) -> None:
    """Raise `ResourceInsufficientError` unless all hosts that a cluster names can be used."""
    usable = find_usable_nodes(job)
    unknown = [name for name in cluster.hosts if name not in usable]
    if unknown:
        raise ResourceInsufficientError(
            f"{cluster.name}: the job has {join_names(list(usable), _MAX_NAMES)}, "
            f"not {join_names(unknown, _MAX_NAMES)}. "
            "Its hosts are those of the cluster that is used first, as far as they can be reached"
        )


def _is_on_gpus(job: JobState, cluster: ClusterShape) -> bool:
    """Return whether the bundles of a cluster are GPUs, and not just places for workers."""
    if cluster.use_gpus is not None:
        return cluster.use_gpus
    if cluster.hosts:
        return any(node.devices for node in job.nodes if node.name in cluster.hosts)
    # Include the hosts that are lost or kept for a role. Otherwise the workers would silently run
    # on CPUs when no host with GPUs is available.
    return any(node.devices for node in job.nodes if not node.spare)


def give_up_lost_bundles(job: JobState, node: int) -> None:
    """Make the bundles on a lost node pending again."""
    for reservation in job.reservations.values():
        if reservation.cluster is not None:
            continue
        for bundle in reservation.bundles:
            if bundle.node == node:
                bundle.node = None
                bundle.devices = []
                reservation.pending_since = job.now


def try_to_place(job: JobState, key: str, free: FreeRoom) -> None:
    """Place all bundles of a pending reservation that have no host, or none of them."""
    reservation = job.reservations[key]
    # Wake the waiting queries even if the placement fails, since the query of a `VirtualCluster`
    # may now have to be answered with an error.
    job.wake_queries(make_reservation_topic(key))
    places = strategies.place_bundles(job, reservation, free.hosts)
    if places is None:
        return
    for index, (node, devices) in places.items():
        bundle = reservation.bundles[index]
        bundle.node = node
        bundle.devices = devices
        free.hold(reservation.name, node, bundle.amounts, devices)
        free.bundles[key, index] = Room.of_empty_bundle(bundle)
    reservation.pending_since = None


# -- what hosts offer ---------------------------------------------------------------------------


def offer_amounts(job: JobState, request: OfferAmounts) -> None:
    """Set some totals of a host. Raise `MisuseError` if more than that is in use."""
    numbers = {node.name: number for number, node in enumerate(job.nodes) if node.state == "up"}
    if request.host not in numbers:
        known = join_names(list(numbers), _MAX_NAMES)
        raise MisuseError(f"the job has no host {request.host!r}; it has {known}")
    check_amounts(f"host {request.host}", request.amounts)
    node = job.nodes[numbers[request.host]]
    free = FreeRoom(job).hosts[numbers[request.host]]

    amounts = dict(request.amounts)
    known_devices = node.devices + node.withheld_devices
    devices = _resize_device_list(known_devices, amounts.pop(ACCELERATOR, len(node.devices)))
    busy = [name for name, share in free.devices.items() if share < 1 - SHARE_TOLERANCE]
    dropped = [f"device {name}" for name in busy if name not in devices]
    if dropped:
        names = fold_names(dropped, _MAX_NAMES)
        raise MisuseError(f"host {node.name} cannot give up what is in use: {names}")
    # Refuse new totals that are too small for what is in use, by the same test that admits a new
    # request.
    held = {name: total - free.amounts[name] for name, total in node.amounts.items()}
    if not Room({}, node.amounts | amounts).can_hold(held):
        raise MisuseError(f"host {node.name} cannot offer less than is in use")
    node.devices = devices
    node.withheld_devices = known_devices[len(devices) :]
    node.amounts |= amounts


def _resize_device_list(devices: list[str], count: float) -> list[str]:
    """Return the first `count` devices. If there are fewer, pretend more, with unused numbers."""
    if count != int(count) or count > _MAX_DEVICES_PER_HOST:
        raise MisuseError(
            f"accelerator = {count:g}: a host offers a whole number of devices, "
            f"up to {_MAX_DEVICES_PER_HOST}"
        )
    pretended = [str(number) for number in range(int(count)) if str(number) not in devices]
    return (devices + pretended)[: int(count)]


# -- queries ------------------------------------------------------------------------------------


def list_hosts(job: JobState) -> list[HostSummary]:
    """Describe each host that has had work to offer, with its total and free amounts."""
    free = FreeRoom(job)
    return [
        HostSummary(
            node=number,
            name=node.name,
            ip=node.ip,
            is_up=node.state == "up",
            total=Room.of_empty_host(node).sum_up(),
            free=free.hosts[number].sum_up() if node.state == "up" else {},
            memory=node.memory,
        )
        for number, node in enumerate(job.nodes)
        if not node.spare
    ]


def find_reservation(job: JobState, alias: str, namespace: str) -> ReservationSummary | None:
    """Describe the reservation that has an alias, if there is one."""
    for key, reservation in job.reservations.items():
        if (reservation.alias, reservation.namespace) == (alias, namespace):
            return summarize_reservation(job, key)
    return None


def list_reservations(job: JobState) -> list[ReservationSummary]:
    """Describe the reservations, including those that were released, but not those of clusters."""
    reservations = job.released_reservations | job.reservations
    keys = [key for key, reservation in reservations.items() if reservation.cluster is None]
    return [summarize_reservation(job, key) for key in keys]


def get_reservation(job: JobState, key: str) -> Reservation:
    """Return a reservation, even if it was released. Raise `MisuseError` if it is unknown."""
    reservation = job.reservations.get(key) or job.released_reservations.get(key)
    if reservation is None:
        raise MisuseError(f"the job has no reservation with the key {key!r}")
    return reservation


def summarize_reservation(job: JobState, key: str) -> ReservationSummary:
    """Describe a reservation."""
    reservation = get_reservation(job, key)
    bundles = reservation.bundles
    summary = ReservationSummary(
        key=key,
        alias=reservation.alias,
        namespace=reservation.namespace,
        strategy=reservation.strategy,
        state="pending" if reservation.is_pending else "placed",
        bundles=[bundle.amounts for bundle in bundles],
        hosts=["" if bundle.node is None else job.nodes[bundle.node].name for bundle in bundles],
        devices=[bundle.devices for bundle in bundles],
    )
    if key not in job.reservations:
        summary.state = "released"
    return summary
