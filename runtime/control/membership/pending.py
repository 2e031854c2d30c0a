"""Give room to all that waits for it, and say why something still waits.

Room goes first to reservations, then to the temporary workers that have lost their host, then to
new temporary roles, and last to the roles of `runtime.add_roles`. Of each kind the oldest go first,
and one that does not fit holds up none of the others. What is pending holds nothing, so a large
request can starve.
"""

from __future__ import annotations

from runtime.control.membership import added_roles, temporary_roles
from runtime.control.membership.records import ACCELERATOR, ClusterShape, Reservation, Role
from runtime.control.membership.reservation_messages import ReservationSummary, WaitForReservation
from runtime.control.membership.scheduling import reservations, strategies
from runtime.control.membership.scheduling.room import (
    FreeRoom,
    Room,
    find_usable_nodes,
    format_amounts,
)
from runtime.control.membership.state import JobState, make_reservation_topic
from runtime.control.state_machine import Fail, Later
from runtime.errors import Closed, ResourceInsufficientError, RuntimeFault, join_names

NOTICE_DELAY_S = 10.0
"""After this time the user is told, once, that something is pending and who holds the room."""
_NOTICE_GATHERING_S = 2.0
"""Notices that are due within this time are joined into one."""
_MAX_NAMES = 4


def place_what_fits(job: JobState) -> bool:
    """Place what waits. Return whether any workers have moved, which are still to be restarted."""
    keys = [key for key, reservation in job.reservations.items() if reservation.is_pending]
    homeless_roles = []
    if any(node.state == "lost" for node in job.nodes):
        homeless_roles = [
            role
            for role in job.list_temporary_roles()
            if temporary_roles.list_homeless_actors(job, role)
        ]

    # Compute the free room only if something waits, since that goes through every actor of the job.
    if keys or homeless_roles or job.pending_roles:
        free = FreeRoom(job)
        for key in keys:
            reservations.try_to_place(job, key, free)
        for role in homeless_roles:
            temporary_roles.try_to_move(job, role, free)
        for role in list(job.pending_roles.values()):
            temporary_roles.try_to_start(job, role, free)
    _retry_waiting_requests(job)
    return any(not temporary_roles.list_homeless_actors(job, role) for role in homeless_roles)


def _retry_waiting_requests(job: JobState) -> None:
    earlier_requests = job.waiting_requests
    job.waiting_requests = []
    for call, request, _ in earlier_requests:
        try:
            added_roles.add_roles(job, request, call)
        except RuntimeFault as error:
            job.effects.append(Fail(call, error))


def give_up(job: JobState) -> None:
    """End all that is pending, since the job is ending."""
    for role in list(job.pending_roles.values()):
        temporary_roles.remove_role(job, role, "the job has ended before it had room", kill=True)
    for key, reservation in list(job.reservations.items()):
        if reservation.is_pending:
            job.end_reservation(key)
    # Retrying the waiting requests fails them, since the job is ending.
    _retry_waiting_requests(job)


def wait_for_reservation(job: JobState, query: WaitForReservation) -> ReservationSummary | Later:
    """Describe a reservation once it is placed. Raise `Closed` if it was released.

    Raise `ResourceInsufficientError` for a cluster that is not to wait, or would wait in vain.
    """
    reservation = reservations.get_reservation(job, query.key)
    if query.key not in job.reservations:
        if job.stage != "running":
            raise Closed(f"the job is {job.stage}: nothing is reserved for {reservation.name}")
        raise Closed(f"{reservation.name} was released")
    if not reservation.is_pending:
        return reservations.summarize_reservation(job, query.key)

    awaited = reservation.name
    if reservation.cluster is not None:
        reservations.check_named_hosts(job, reservation.cluster)
        awaited = _describe_shortage(job, [reservation])
        if not _may_fit_later(job, reservation):
            raise ResourceInsufficientError(f"no room for {awaited}")
        # Wait even without `wait=True` if a role still runs on a reservation that has ended, since
        # that role's GPUs are about to become free.
        is_room_coming = any(map(job.is_orphaned, job.roles.values()))
        if not query.patient and not is_room_coming:
            raise ResourceInsufficientError(f"no room for {awaited}; wait=True waits for room")
    topic = make_reservation_topic(query.key)
    return Later(topic, f"waiting for room for {awaited}", query.describe_wait())


def _may_fit_later(job: JobState, reservation: Reservation) -> bool:
    """Return whether a host can join, or the reservation would fit if all room were free."""
    # Assume that hosts can join if any agent has an IP address. In a job that is confined to one
    # host, the agent has none.
    if any(node.ip for node in job.nodes):
        return True
    empty_rooms = [Room.of_empty_host(node) for node in job.nodes]
    return strategies.place_bundles(job, reservation, empty_rooms) is not None


# -- telling the user ---------------------------------------------------------------------------


def get_notice_deadline(job: JobState) -> float | None:
    """Return when the next notice is due, or None if the user knows of all that is pending."""
    times = [since for _, since in _list_waiters(job, after=job.waits_announced_until)]
    return min(times) + NOTICE_DELAY_S if times else None


def announce_long_waits(job: JobState) -> None:
    """Tell the user what has been pending for long, and who holds the room."""
    deadline = get_notice_deadline(job)
    if deadline is None or job.now < deadline:
        return
    latest = job.now - NOTICE_DELAY_S + _NOTICE_GATHERING_S
    unannounced = _list_waiters(job, after=job.waits_announced_until)
    due = [waiter for waiter, since in unannounced if since <= latest]
    job.waits_announced_until = latest
    job.notify_user(f"no room yet for {_describe_shortage(job, due)}")


def describe_pending(job: JobState) -> str:
    """Describe all that is pending. The text is empty if nothing is."""
    waiters = [waiter for waiter, _ in _list_waiters(job)]
    return f"no room yet for {_describe_shortage(job, waiters)}" if waiters else ""


def _list_waiters(
    job: JobState, after: float | None = None
) -> list[tuple[Role | Reservation, float]]:
    """Return what is pending, each with the time since when, if that is `after` a given time."""
    candidates: list[Role | Reservation] = [*job.reservations.values(), *job.pending_roles.values()]
    waiters = [(each, each.pending_since) for each in candidates if each.pending_since is not None]
    return [(waiter, since) for waiter, since in waiters if after is None or since > after]


def _describe_shortage(job: JobState, waiters: list[Role | Reservation]) -> str:
    """Describe what these waiters need, what is free, and who holds the rest."""
    needs = []
    amount_names: set[str] = set()
    for waiter in waiters:
        if isinstance(waiter, Reservation):
            needs.append(f"{waiter.name} ({_describe_bundles(waiter)})")
            amount_names.update(*(bundle.amounts for bundle in waiter.bundles))
        else:
            needs.append(f"{waiter.name} ({_describe_workers(job, waiter)})")
            amount_names.update(() if waiter.reservation else waiter.needs)

    free = FreeRoom(job)
    offers = []
    for name, number in find_usable_nodes(job).items():
        amounts = free.hosts[number].sum_up()
        # Show only the kinds of resources that the waiters need. If only roles inside reserved
        # bundles wait, `amount_names` is empty, so show all kinds.
        if amount_names:
            amounts = {kind: amount for kind, amount in amounts.items() if kind in amount_names}
        offer = format_amounts(amounts)
        if job.nodes[number].role is not None:
            offer += f"; kept for the role {job.nodes[number].role}"
        offers.append(f"{name} ({offer})")

    text = f"{join_names(needs, _MAX_NAMES)}; free are: {join_names(offers, _MAX_NAMES)}"
    holders = free.describe_holders(amount_names)
    return f"{text}; {holders}" if holders else text


def _describe_bundles(reservation: Reservation) -> str:
    first = reservation.bundles[0].amounts
    if reservation.cluster is not None:
        return _describe_cluster(reservation.cluster, first.get(ACCELERATOR, 0.0))
    count = len(reservation.bundles)
    is_even = all(bundle.amounts == first for bundle in reservation.bundles)
    sizes = f"{count} × {format_amounts(first)}" if is_even else f"{count} bundles"
    return f"{sizes}; {reservation.strategy}"


def _describe_cluster(cluster: ClusterShape, share: float) -> str:
    text = f"nodes with {cluster.bundle_counts} bundles"
    if share:
        text += f" of {share:.3g} GPU"
    if cluster.gpu_ids:
        text += f", at gpu_ids={cluster.gpu_ids}, counted from 0"
    elif cluster.apart and 0 < share < 1:
        text += ", on different GPUs as NCCL needs them"
    if cluster.hosts:
        text += f"; on {join_names(cluster.hosts, _MAX_NAMES)}"
    return text


def _describe_workers(job: JobState, role: Role) -> str:
    text = format_amounts(role.needs)
    if role.total > 1:
        text = f"{role.total} × {text}"
    if role.reservation:
        neighbours = [
            other.name for other in job.roles.values() if other.reservation == role.reservation
        ]
        text += f"; in {job.reservations[role.reservation].name}"
        if neighbours:
            text += f", with {join_names(neighbours, _MAX_NAMES)}"
    return text
