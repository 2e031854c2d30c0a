"""Count what is free on each host and in each bundle, and say which hosts a request may use.

What is free follows from what reservations and actors hold, so no count can drift. An actor holds
its devices until it is moved or removed. If it outlives its reservation, it holds them itself.

*Amounts* map names to numbers. "accelerator" counts devices, and may be a fraction. "cpu" is
counted, but nothing waits for it, since nothing enforces it. Any other name is an amount that a
host offers, such as licences.

`FreeRoom` is the only count of what is free, so no GPU is given twice. `select_hosts` in
`plan/placement.py` is the only rule for the hosts that a new request may use.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from math import isfinite

import msgspec

from runtime.control.membership.records import (
    ACCELERATOR,
    CPU,
    Amounts,
    Bundle,
    JobNode,
)
from runtime.control.membership.state import JobState
from runtime.errors import MisuseError, join_names
from runtime.plan.devices import SHARE_TOLERANCE, list_device_shares, take_devices
from runtime.plan.placement import HostCapacity, select_hosts

_MAX_NAMED_HOLDERS = 16
_DIGITS = 6
"""Sums are rounded to this many digits, so that three thirds leave nothing."""


class Room(msgspec.Struct):
    """The free devices and amounts of one host, or of one bundle."""

    devices: dict[str, float]
    """The free share of each device."""
    amounts: Amounts
    """The other amounts. That of CPUs may be negative."""

    @classmethod
    def of_empty_host(cls, node: JobNode) -> Room:
        """Return all that a host offers."""
        return cls(dict.fromkeys(node.devices, 1.0), dict(node.amounts))

    @classmethod
    def of_empty_bundle(cls, bundle: Bundle) -> Room:
        """Return all that a bundle holds. One that is not placed has no devices yet."""
        amounts = dict(bundle.amounts)
        accelerator = amounts.pop(ACCELERATOR, 0.0)
        return cls(dict(list_device_shares(accelerator, bundle.devices)), amounts)

    def copy(self) -> Room:
        """Return a room in which a placement can be tried out."""
        return Room(dict(self.devices), dict(self.amounts))

    def has_cpus_for(self, needs: Amounts) -> bool:
        """Return whether the CPUs of `needs` are free."""
        return needs.get(CPU, 0.0) <= max(0.0, self.amounts.get(CPU, 0.0)) + SHARE_TOLERANCE

    def can_hold(self, needs: Amounts) -> bool:
        """Return whether `take` would succeed."""
        return self.copy().take(needs) is not None

    def take(self, needs: Amounts) -> list[str] | None:
        """Take `needs` out of the room, and return the devices.

        Return None, and take nothing, if too little is free.
        """
        for name, amount in needs.items():
            is_missing = amount > self.amounts.get(name, 0.0) + SHARE_TOLERANCE
            if is_missing and name not in (ACCELERATOR, CPU):
                return None
        remaining = dict(self.devices)
        devices = take_devices(needs.get(ACCELERATOR, 0.0), remaining, Counter(), set())
        if devices is not None:
            self.subtract(needs, devices)
        return devices

    def subtract(self, needs: Amounts, devices: list[str]) -> None:
        """Count out what somebody holds already."""
        self._add(needs, devices, sign=-1)

    def give_back(self, needs: Amounts, devices: list[str]) -> None:
        """Undo a `take` that has returned these devices."""
        self._add(needs, devices, sign=1)

    def _add(self, needs: Amounts, devices: list[str], sign: int) -> None:
        for device, share in list_device_shares(needs.get(ACCELERATOR, 0.0), devices):
            self.devices[device] += sign * share
        for name, amount in needs.items():
            if name != ACCELERATOR:
                self.amounts[name] = self.amounts.get(name, 0.0) + sign * amount

    def sum_up(self) -> Amounts:
        """Return the amounts, including that of devices, without those of which nothing is left."""
        amounts = {ACCELERATOR: sum(self.devices.values()), **self.amounts}
        rounded = {name: round(float(amount), _DIGITS) for name, amount in amounts.items()}
        return {name: amount for name, amount in rounded.items() if amount > 0}


class FreeRoom:
    """The rooms of the whole job. Whoever places something takes it out of these rooms."""

    def __init__(self, job: JobState) -> None:
        self.hosts = [Room.of_empty_host(node) for node in job.nodes]
        """The room of each node, including those that cannot be used."""
        self.bundles: dict[tuple[str, int], Room] = {}
        """By a reservation's key and a bundle's index, the room of each bundle that is placed."""
        self.residents = defaultdict[int, list[str]](list)
        """For each node, the role of each of its workers."""
        self.open_nodes = list_allowed_nodes(job)
        """The nodes that a request may use without naming them."""
        self._holdings: list[tuple[str, Amounts, list[str]]] = []
        """For each bundle and each worker outside of one, its holder, amounts and devices."""

        for key, reservation in job.reservations.items():
            for index, bundle in enumerate(reservation.bundles):
                if bundle.node is not None:
                    self.hold(reservation.name, bundle.node, bundle.amounts, bundle.devices)
                    self.bundles[key, index] = Room.of_empty_bundle(bundle)
        for role in job.roles.values():
            for actor in role.actors:
                if role.is_external or job.is_unplaced(actor):
                    continue
                self.residents[actor.node].append(role.name)
                if role.reservation not in job.reservations:
                    self.hold(role.name, actor.node, role.needs, actor.devices)
                elif actor.bundle is not None:
                    self.bundles[role.reservation, actor.bundle].subtract(role.needs, actor.devices)

    def hold(self, holder: str, node: int, amounts: Amounts, devices: list[str]) -> None:
        """Take what a role or a reservation holds out of the room of a node."""
        self.hosts[node].subtract(amounts, devices)
        self._holdings.append((holder, amounts, devices))

    def describe_holders(self, wanted: Collection[str] = ()) -> str:
        """Describe who holds how many devices, and who holds any of the `wanted` other amounts."""
        device_counts = defaultdict[str, float](float)
        amount_names = defaultdict[str, set[str]](set)
        for holder, amounts, devices in self._holdings:
            # Count devices only if the holder really has some. A role whose `accelerator` is only a
            # default may run without any.
            device_counts[holder] += amounts[ACCELERATOR] if devices else 0.0
            amount_names[holder].update(name for name in wanted if amounts.get(name))

        texts = []
        for holder, count in device_counts.items():
            held = [f"{count:.3g}"] if count else []
            held += sorted(amount_names[holder] - {ACCELERATOR, CPU})
            if held:
                texts.append(f"{holder} holds {' and '.join(held)}")
        return join_names(texts, _MAX_NAMED_HOLDERS) if texts else ""


def find_usable_nodes(job: JobState) -> dict[str, int]:
    """Return, by name, the number of each node that is up and is no spare."""
    return {
        node.name: number
        for number, node in enumerate(job.nodes)
        if node.state == "up" and not node.spare
    }


def list_allowed_nodes(job: JobState, named: Sequence[str] = ()) -> list[int]:
    """Return the usable nodes that are `named` or, without names, that are kept for no role."""
    usable = find_usable_nodes(job)
    hosts = [HostCapacity(name, role=job.nodes[number].role) for name, number in usable.items()]
    return [usable[host.name] for host in select_hosts(hosts, named=named)]


def check_amounts(what: str, amounts: Mapping[str, float]) -> None:
    """Raise `MisuseError` unless all amounts are finite, and 0 or more."""
    for name, amount in amounts.items():
        if not isfinite(amount) or amount < 0:
            raise MisuseError(f"{what}: {name} = {amount:g}; write a number that is 0 or more")


def format_amounts(amounts: Amounts) -> str:
    """Return amounts as a text such as "accelerator = 0.5, cpu = 1"."""
    return ", ".join(f"{name} = {amount:.3g}" for name, amount in amounts.items()) or "nothing"
