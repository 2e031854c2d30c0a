"""Reserves GPUs ahead of the roles that will use them, and divides them among those roles. Pure.

A reservation is what a `VirtualCluster` is in the master: some *bundles* on each of some nodes. A
bundle is a share of one GPU or, without GPUs, a place for one worker. Its life:

    reserve   finds hosts and GPUs for all bundles, or for none; the request may wait for room
    assign    gives bundles to a role's name
    add       starts a role on the bundles of its name (`Role.reservation`)
    vacate    takes that name's bundles back
    release   ends the reservation, as does the end of the process that made it

In this file a *node* is one of a reservation, and a *host* is the number of a node of the job.

A role that outlives its reservation holds its GPUs itself, like any other role.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass, field, fields
from typing import Any, ClassVar, Self

from runtime.control.membership import placement
from runtime.control.membership.state import (
    JobState,
    Reservation,
    ReservedNode,
    TiedBundles,
    WaitingRequest,
)
from runtime.control.state_machine import CallId, Fail, Message, Reply
from runtime.errors import Closed, ConfigError, MisuseError, ResourceInsufficientError, join_names
from runtime.plan.devices import take_devices


@dataclass(frozen=True)
class _Entry:
    """A message about the reservation `key`.

    Its maker chooses the key, so that it can release a reservation whose answer never came.
    """

    op: ClassVar[str]
    key: str

    def to_message(self) -> dict[str, Any]:
        """Return the fields as the machine "membership" takes them."""
        return {"op": self.op, **asdict(self)}

    @classmethod
    def from_message(cls, message: Message) -> Self:
        """Read the fields of a message. Raises `MisuseError` if one is missing."""
        names = [one.name for one in fields(cls)]
        missing = [name for name in names if name not in message]
        if missing:
            raise MisuseError(f"{cls.op!r} needs {join_names(missing)}")
        return cls(**{name: message[name] for name in names})


@dataclass(frozen=True)
class Reserve(_Entry):
    """Asks for bundles. The answer is a list of `ReservedNode`, without the nodes that have none."""

    op: ClassVar[str] = "reserve"
    name: str
    """Names the reservation in messages."""
    bundle_counts: list[int]
    gpus_per_bundle: float = 1.0
    use_gpus: bool | None = None
    """None: use GPUs if the hosts have any."""
    gpu_ids: list[list[int]] = field(default_factory=list)
    """For each node, which GPUs of its host the bundles must be on. Empty: any."""
    hosts: list[str] = field(default_factory=list)
    """The hosts that may be used. Empty: all."""
    apart: bool = False
    """No two bundles may be on one GPU, as NCCL demands."""
    wait: bool = False


@dataclass(frozen=True)
class Assign(_Entry):
    """Asks for bundles of a reservation for a role. The answer is a list of `TiedBundles`."""

    op: ClassVar[str] = "assign"
    role: str
    max_roles: int | None = 1
    """How many roles may have one bundle. None: any number."""
    counts: list[int] = field(default_factory=list)
    """How many bundles of each node. Empty: all that are free."""
    tied: list[TiedBundles] = field(default_factory=list)
    """Exactly these bundles, instead of `counts`."""


@dataclass(frozen=True)
class Vacate(_Entry):
    """Gives back the bundles of a role."""

    op: ClassVar[str] = "vacate"
    role: str


@dataclass(frozen=True)
class Release(_Entry):
    """Ends a reservation."""

    op: ClassVar[str] = "release"


def reserve(job: JobState, message: Message, call: CallId) -> None:
    """Make a reservation and answer, or keep the request if it is to wait. Raises what refuses it."""
    wish = Reserve.from_message(message)
    if not 0 < wish.gpus_per_bundle <= 1:
        raise MisuseError(
            f"a bundle is at most one GPU and more than none, not {wish.gpus_per_bundle}"
        )
    if wish.key in job.reservations:
        raise MisuseError(f"{wish.name} is reserved already")
    if job.stage != "running":
        raise Closed(f"the job is {job.stage}: nothing is reserved for {wish.name}")
    try:
        nodes = _place(job, wish, placement.compute_free_shares(job))
    except ConfigError as error:
        if not _may_get_room(job, wish):
            raise ResourceInsufficientError(str(error)) from None
        if not wish.wait and not _has_orphaned_group(job):
            raise ResourceInsufficientError(f"{error}; wait=True waits for room") from None
        job.requests.append(WaitingRequest(call, dict(message), str(error)))
        return
    job.reservations[wish.key] = Reservation(wish.name, call.client, wish.gpus_per_bundle, nodes)
    job.out.append(Reply(call, [asdict(node) for node in nodes]))


def assign(job: JobState, entry: Assign) -> list[list[Any]]:
    """Give a role its bundles, the least used ones first. Raises `ResourceInsufficientError`."""
    reservation = job.reservations.get(entry.key)
    if reservation is None:
        raise Closed(f"the cluster of {entry.role} is shut down")
    load = Counter(
        (node, bundle)
        for tied in reservation.roles.values()
        for node, bundles in tied
        for bundle in bundles
    )
    max_roles = entry.max_roles or len(reservation.roles) + 1
    tied = entry.tied or _choose_bundles(reservation, load, entry.counts, max_roles)

    is_full = any(load[node, bundle] >= max_roles for node, bundles in tied for bundle in bundles)
    # Without GPUs and without a limit of the user's, roles simply share the CPUs.
    is_limited = bool(reservation.nodes[0].devices) or max_roles > 1
    if is_full and is_limited:
        advice = f"max_colocated_worker_groups is {max_roles}"
        if max_roles == 1:
            advice = "enable_colocation=True lets groups share them"
        raise ResourceInsufficientError(
            f"{join_names(list(reservation.roles))} has these bundles of {reservation.name}; {advice}"
        )
    # Lists, since a copy of the state on another voter has lists in place of tuples.
    assigned = [[node, list(bundles)] for node, bundles in tied]
    reservation.roles[entry.role] = assigned
    return assigned


def vacate(job: JobState, entry: Vacate) -> None:
    """Take back the bundles of a role, if it has any."""
    reservation = job.reservations.get(entry.key)
    if reservation is not None:
        reservation.roles.pop(entry.role, None)


def release(job: JobState, entry: Release) -> None:
    """End a reservation, or the request for it, if there is one."""
    job.reservations.pop(entry.key, None)
    for request in list(job.requests):
        if request.message.get("key") == entry.key:
            job.requests.remove(request)
            error = Closed(f"{request.message['name']} was shut down while it waited for room")
            job.out.append(Fail(request.call, error))


def _choose_bundles(
    reservation: Reservation, load: Counter[tuple[int, int]], counts: list[int], max_roles: int
) -> list[TiedBundles]:
    """Choose `counts` bundles of each node; without `counts` the free ones, or all if none is."""
    sizes = [node.bundle_count for node in reservation.nodes]
    free = [
        sum(load[node, bundle] < max_roles for bundle in range(size))
        for node, size in enumerate(sizes)
    ]
    if not counts:
        counts = free if any(free) else sizes
    chosen: list[TiedBundles] = []
    for node, count in enumerate(counts):
        by_load = sorted((load[node, bundle], bundle) for bundle in range(sizes[node]))
        bundles = sorted(bundle for _, bundle in by_load[:count])
        chosen += [(node, [bundle]) for bundle in bundles]
    return chosen


def _has_orphaned_group(job: JobState) -> bool:
    """Tell whether a group is still ending whose cluster is gone. Its GPUs are about to be free."""
    return any(
        role.reservation and role.reservation not in job.reservations for role in job.roles.values()
    )


def _may_get_room(job: JobState, wish: Reserve) -> bool:
    """Tell whether a host can join, or the wish would fit if all others gave their GPUs back."""
    # The agent of a job that stays on one machine has no IP address.
    if any(host.ip for host in job.nodes):
        return True
    empty = {number: dict.fromkeys(host.devices, 1.0) for number, host in enumerate(job.nodes)}
    try:
        _place(job, wish, empty)
    except ConfigError:
        return False
    return True


def _place(job: JobState, wish: Reserve, free: dict[int, dict[str, float]]) -> list[ReservedNode]:
    """Find a host for each node, using up the `free` shares. Raises `ConfigError` without room."""
    usable = _find_usable_hosts(job, wish)
    on_gpus = wish.use_gpus
    if on_gpus is None:
        on_gpus = any(job.nodes[host].devices for host in usable)

    # Nodes are spread: first away from each other, then away from other reservations. Hosts that
    # the user has named are taken in their order.
    own_nodes = Counter[int]()
    other_nodes = Counter[int]()
    if not wish.hosts:
        other_nodes.update(one.node for other in job.reservations.values() for one in other.nodes)

    placed: list[ReservedNode] = []
    for number, count in enumerate(wish.bundle_counts):
        for host in sorted(usable, key=lambda host: (own_nodes[host], other_nodes[host])):
            devices = _take_gpus(wish, number, free[host]) if on_gpus else []
            if devices is not None:
                break
        else:
            raise ConfigError(_describe_lack(job, wish, number, usable, placed))
        own_nodes[host] += 1
        if count:
            placed.append(ReservedNode(host, count, devices))
    return placed


def _find_usable_hosts(job: JobState, wish: Reserve) -> list[int]:
    numbers = {job.nodes[number].name: number for number in placement.find_usable_nodes(job)}
    unknown = [name for name in wish.hosts if name not in numbers]
    if unknown:
        # This is no lack of room, so a request does not wait for it to change.
        raise ResourceInsufficientError(
            f"{wish.name}: the job has {join_names(list(numbers), 8)}, not {join_names(unknown, 8)}. Its "
            "hosts are those of the cluster that is used first, as far as they can be reached"
        )
    return [numbers[name] for name in wish.hosts or numbers]


def _take_gpus(wish: Reserve, node: int, free: dict[str, float]) -> list[str] | None:
    """Take a GPU for each bundle of a node out of a host's `free` shares, or nothing and None."""
    names = list(free)
    left = dict(free)
    taken: list[str] = []
    for bundle in range(wish.bundle_counts[node]):
        allowed = names
        if wish.gpu_ids:
            gpu_id = wish.gpu_ids[node][bundle]
            allowed = names[gpu_id : gpu_id + 1]
        offered = {name: left[name] for name in allowed}
        devices = take_devices(wish.gpus_per_bundle, offered, Counter(), set())
        if devices is None:
            return None
        (device,) = devices
        # `free` is this wish's own view, so a GPU that it must not use again can count as full.
        left[device] = 0.0 if wish.apart else offered[device]
        taken.append(device)
    free.update(left)
    return taken


def _describe_lack(
    job: JobState, wish: Reserve, node: int, usable: list[int], placed: list[ReservedNode]
) -> str:
    count = wish.bundle_counts[node]
    wanted = f"{count} GPU{'s' * (count > 1)} free"
    if wish.gpus_per_bundle < 1:
        wanted = f"{count} × {wish.gpus_per_bundle:.3g} GPUs free"
    if wish.gpu_ids:
        wanted += f" at gpu_ids={wish.gpu_ids[node]}, counted from 0,"
    elif wish.apart and wish.gpus_per_bundle < 1:
        wanted += ", on different GPUs as NCCL needs them,"
    sizes = [f"{job.nodes[host].name} has {len(job.nodes[host].devices)}" for host in usable]
    own = sum(len(one.devices) for one in placed) * wish.gpus_per_bundle
    parts = [
        f"no host has {wanted} for node {node} of {wish.name}: {join_names(sizes, 8)}",
        placement.holders(job),
        f"its earlier nodes take {own:.3g}" if own else "",
    ]
    return "; ".join(filter(None, parts))
