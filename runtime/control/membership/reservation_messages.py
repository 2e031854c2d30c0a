"""Declare the requests about reservations and about what hosts offer, and their answers.

`reservations.py` carries out those of a `VirtualCluster`, and `user_reservations.py` those of
`runtime.reserve`.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field

from runtime.base.messages import Payload
from runtime.base.wait_records import OpenWait
from runtime.control.membership.base_requests import BaseMembershipQuery, BaseMembershipRequest
from runtime.control.membership.records import (
    Amounts,
    ReservedNode,
    Strategy,
    TiedBundles,
)

# -- answers ------------------------------------------------------------------------------------


class ReservationSummary(Payload):
    """A reservation, as it was when the master answered. `key` identifies it.

    `state` is "pending", "placed" or "released". `hosts` and `devices` are by bundle, and empty for
    a bundle that is not placed.
    """

    key: str
    alias: str | None
    namespace: str
    strategy: Strategy
    state: Literal["pending", "placed", "released"]
    bundles: list[Amounts]
    hosts: list[str]
    devices: list[list[str]]


class HostSummary(Payload):
    """A host of the job, with its `total` and `free` amounts. An amount of 0 is left out.

    `node` is its number, which no other host ever gets. `ip` is empty in a job on one host.
    """

    node: int
    name: str
    ip: str
    is_up: bool
    total: Amounts
    free: Amounts


# -- requests of clusters -----------------------------------------------------------------------


class ReserveBundles(BaseMembershipRequest[list[ReservedNode]], tag="reserve"):
    """Reserve bundles, each the resources of one worker. The answer leaves out the nodes without
    bundles.
    """

    key: str
    """The caller chooses the key, so that it can release a reservation whose answer never came."""
    name: str
    """The name of the reservation in messages to the user."""
    bundle_counts: list[int]
    gpus_per_bundle: float = 1.0
    use_gpus: bool | None = None
    """None means to use GPUs if the hosts have any."""
    gpu_ids: list[list[int]] = field(default_factory=list)
    """For each node, the GPUs of its host that the bundles must be on. Empty means any."""
    hosts: list[str] = field(default_factory=list)
    """The hosts that may be used. Empty means all."""
    apart: bool = False
    """Whether each bundle needs a different GPU, as NCCL demands."""
    wait: bool = False

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        return OpenWait("other", f"room for the cluster {self.name!r}", on)


class AssignBundles(BaseMembershipRequest[list[TiedBundles]], tag="assign"):
    """Give bundles of the reservation `key` to a role."""

    key: str
    role: str
    max_roles: int | None = 1
    """How many roles may share one bundle. None means any number."""
    counts: list[int] = field(default_factory=list)
    """How many bundles to take of each node. Empty means all that are free."""
    tied: list[TiedBundles] = field(default_factory=list)
    """The exact bundles to assign. They are given in place of `counts`."""


class VacateBundles(BaseMembershipRequest[None], tag="vacate"):
    """Give the bundles of a role back to the reservation `key`."""

    key: str
    role: str


# -- requests of users --------------------------------------------------------------------------


class AddReservation(BaseMembershipRequest[ReservationSummary], tag="add reservation"):
    """Make a user's reservation, which is pending if it does not fit. See `runtime.reserve`."""

    key: str
    bundles: list[Amounts]
    strategy: Strategy = "pack"
    alias: str | None = None
    namespace: str = ""
    owned: bool = True


class OfferAmounts(BaseMembershipRequest[None], tag="offer"):
    """Set how much a host offers of these amounts."""

    host: str
    amounts: Amounts


# -- requests of both ---------------------------------------------------------------------------


class ReleaseReservation(BaseMembershipRequest[None], tag="release"):
    """End the reservation `key`, or withdraw the waiting request for it."""

    key: str


# -- queries ------------------------------------------------------------------------------------


class DescribeReservation(BaseMembershipQuery[ReservationSummary], tag="describe reservation"):
    """Ask for the state of a user's reservation."""

    key: str


class FindReservation(BaseMembershipQuery[ReservationSummary | None], tag="find reservation"):
    """Ask for the reservation that has an alias."""

    alias: str
    namespace: str = ""


class ListReservations(BaseMembershipQuery[list[ReservationSummary]], tag="reservations"):
    """Ask for the users' reservations."""


class WaitForReservation(BaseMembershipQuery[ReservationSummary], tag="placed"):
    """Wait until a user's reservation is placed."""

    key: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        return OpenWait("other", f"room for the reservation {self.key}", on)


class ListHosts(BaseMembershipQuery[list[HostSummary]], tag="hosts"):
    """Ask what each host offers, and how much of that is free."""
