"""Declare the requests about reservations and about what hosts offer, and their answers.

`reservations.py` carries them out.
"""

from __future__ import annotations

from typing import Literal

from runtime.base.messages import Payload
from runtime.base.wait_records import OpenWait
from runtime.control.membership.base_requests import BaseMembershipQuery, BaseMembershipRequest
from runtime.control.membership.records import Amounts, ClusterShape, Strategy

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
    memory: int = 0
    """How many bytes of memory the job may use on the host."""


# -- requests -----------------------------------------------------------------------------------


class AddReservation(BaseMembershipRequest[ReservationSummary], tag="add reservation"):
    """Make a reservation, which is pending if it does not fit. See `runtime.reserve`."""

    key: str
    """The caller chooses the key, so that it can release a reservation whose answer never came."""
    bundles: list[Amounts]
    strategy: Strategy = "pack"
    alias: str | None = None
    namespace: str = ""
    owned: bool = True
    cluster: ClusterShape | None = None


class OfferAmounts(BaseMembershipRequest[None], tag="offer"):
    """Set how much a host offers of these amounts."""

    host: str
    amounts: Amounts


class ReleaseReservation(BaseMembershipRequest[None], tag="release"):
    """End the reservation `key`, if there is one."""

    key: str


# -- queries ------------------------------------------------------------------------------------


class DescribeReservation(BaseMembershipQuery[ReservationSummary], tag="describe reservation"):
    """Ask for the state of a reservation."""

    key: str


class FindReservation(BaseMembershipQuery[ReservationSummary | None], tag="find reservation"):
    """Ask for the reservation that has an alias."""

    alias: str
    namespace: str = ""


class ListReservations(BaseMembershipQuery[list[ReservationSummary]], tag="reservations"):
    """Ask for the reservations, except those of clusters."""


class WaitForReservation(BaseMembershipQuery[ReservationSummary], tag="placed"):
    """Wait until a reservation is placed."""

    key: str
    patient: bool = True
    """If it is False, a cluster is refused unless the room for it is about to become free."""

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for room on the job's hosts."""
        return OpenWait("other", f"room for the reservation {self.key}", on)


class ListHosts(BaseMembershipQuery[list[HostSummary]], tag="hosts"):
    """Ask what each host offers, and how much of that is free."""
