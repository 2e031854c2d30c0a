"""Place the reservations and the temporary roles that wait for room, and name those that wait long.

The oldest go first, and one that does not fit holds up none of the others.
"""

from __future__ import annotations

from runtime.control.membership import placement, temporary_roles, user_reservations
from runtime.control.membership.records import ACCELERATOR, CPU, Reservation, Role
from runtime.control.membership.room import FreeRoom, format_amounts
from runtime.control.membership.state import JobState
from runtime.errors import join_names

NOTICE_DELAY_S = 10.0
"""After this time the user is told, once, that something is pending and who holds the room."""
_NOTICE_GATHERING_S = 2.0
"""Notices that are due within this time are joined into one."""
_MAX_NAMES = 4


def place_what_fits(job: JobState) -> bool:
    """Place pending reservations, then the workers that have lost their host, then new roles.

    Return whether any workers have moved, which are then still to be restarted.
    """
    keys = [key for key, reservation in job.reservations.items() if reservation.is_pending]
    homeless_roles = []
    if any(node.state == "lost" for node in job.nodes):
        homeless_roles = [
            role
            for role in job.list_temporary_roles()
            if temporary_roles.list_homeless_actors(job, role)
        ]
    if not (keys or homeless_roles or job.pending_roles):
        return False

    free = FreeRoom(job)
    for key in keys:
        user_reservations.try_to_place(job, key, free)
    for role in homeless_roles:
        temporary_roles.try_to_move(job, role, free)
    for role in list(job.pending_roles.values()):
        temporary_roles.try_to_start(job, role, free)
    return any(not temporary_roles.list_homeless_actors(job, role) for role in homeless_roles)


def give_up(job: JobState) -> None:
    """End all that is pending, since the job is ending."""
    for role in list(job.pending_roles.values()):
        temporary_roles.remove_role(job, role, "the job has ended before it had room", kill=True)
    for key, reservation in list(job.reservations.items()):
        if reservation.is_pending:
            job.end_reservation(key)


def get_notice_deadline(job: JobState) -> float | None:
    """Return when the next notice is due, or None if the user knows of all that is pending."""
    times = [since for _, since in _list_unannounced(job)]
    return min(times) + NOTICE_DELAY_S if times else None


def announce_long_waits(job: JobState) -> None:
    """Tell the user what has been pending for long, and who holds the room."""
    deadline = get_notice_deadline(job)
    if deadline is None or job.now < deadline:
        return
    latest = job.now - NOTICE_DELAY_S + _NOTICE_GATHERING_S
    due = [waiter for waiter, since in _list_unannounced(job) if since <= latest]
    for waiter in due:
        waiter.pending_since = None
    job.notify_user(_describe_waits(job, due))


def describe_pending(job: JobState) -> str:
    """Describe all that waits for room. The text is empty if nothing does."""
    reservations = [each for each in job.reservations.values() if each.is_pending]
    roles = [role for role in job.pending_roles.values() if not temporary_roles.is_deferred(role)]
    waiters: list[Role | Reservation] = [*reservations, *roles]
    return _describe_waits(job, waiters) if waiters else ""


def _list_unannounced(job: JobState) -> list[tuple[Role | Reservation, float]]:
    waiters: list[Role | Reservation] = [*job.reservations.values(), *job.pending_roles.values()]
    return [(each, each.pending_since) for each in waiters if each.pending_since is not None]


def _describe_waits(job: JobState, waiters: list[Role | Reservation]) -> str:
    needs = join_names([_describe_needs(job, waiter) for waiter in waiters], _MAX_NAMES)
    free = FreeRoom(job)
    offers = [
        f"{job.nodes[node].name} ({format_amounts(free.hosts[node].sum_up())})"
        for node in free.usable_nodes
    ]
    parts = [f"no room yet for {needs}", f"free are: {join_names(offers, _MAX_NAMES)}"]
    holders = [placement.describe_device_holders(job), _describe_amount_holders(job, waiters)]
    return "; ".join(parts + [text for text in holders if text])


def _describe_needs(job: JobState, waiter: Role | Reservation) -> str:
    if isinstance(waiter, Reservation):
        first = format_amounts(waiter.bundles[0].amounts)
        count = len(waiter.bundles)
        is_even = all(bundle.amounts == waiter.bundles[0].amounts for bundle in waiter.bundles)
        sizes = f"{count} × {first}" if is_even else f"{count} bundles"
        return f"{waiter.name} ({sizes}; {waiter.strategy})"

    assert waiter.temporary is not None
    needs = format_amounts(waiter.temporary.needs)
    if waiter.total > 1:
        needs = f"{waiter.total} × {needs}"
    if waiter.reservation:
        neighbours = [
            role.name for role in job.roles.values() if role.reservation == waiter.reservation
        ]
        needs += f"; in {job.reservations[waiter.reservation].name}"
        if neighbours:
            needs += f", with {join_names(neighbours, _MAX_NAMES)}"
    return f"{waiter.name} ({needs})"


def _describe_amount_holders(job: JobState, waiters: list[Role | Reservation]) -> str:
    """Name who holds the named amounts, such as licences, that these waiters need."""
    wanted = set()
    for waiter in waiters:
        wanted |= _collect_amount_names(waiter)
    placed = [each for each in job.reservations.values() if not each.is_pending]
    holders: list[Role | Reservation] = [*placed, *job.roles.values()]
    holdings = []
    for holder in holders:
        held = sorted(wanted & _collect_amount_names(holder))
        if held:
            holdings.append(f"{holder.name} holds {' and '.join(held)}")
    return join_names(holdings, _MAX_NAMES) if holdings else ""


def _collect_amount_names(holder: Role | Reservation) -> set[str]:
    """Return the names of what a role or reservation needs of a host, besides devices and CPUs."""
    names: set[str] = set()
    if isinstance(holder, Reservation):
        for bundle in holder.bundles:
            names.update(bundle.amounts)
    elif holder.temporary is not None and not holder.reservation:
        names.update(holder.temporary.needs)
    return names - {ACCELERATOR, CPU}
