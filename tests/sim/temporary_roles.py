"""Simulate a job whose roles come and go, from a seed."""

from __future__ import annotations

from collections import Counter
from typing import Any

from runtime.control.membership import (
    messages,
    reservation_messages,
    temporary_role_messages,
)
from runtime.control.membership.records import TemporaryOptions
from runtime.control.membership.state import JobState
from runtime.control.state_machine import ControlRequest
from tests.sim.job import Job
from tests.sim.phases import PhaseChecker
from tests.sim.referee import Violation, demand

_NEEDS = [
    {},
    {"cpu": 1},
    {"accelerator": 0.25},
    {"accelerator": 0.5, "cpu": 1},
    {"accelerator": 1},
    {"accelerator": 1.5},
    {"licence": 1},
]
_STRATEGIES = ["pack", "spread", "strict_pack", "strict_spread"]
_TOLERANCE = 1e-6


class BusyJob(Job):
    """A job whose processes add, reserve, kill and remove all the time."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.umpire = Bookkeeper(self)
        self._names = ["none.99"]
        self._keys: list[str] = []
        for _ in range(40):
            self.world.later(self.random.random() * 5, self._send_request)

    def _send_request(self) -> None:
        clients = [process.client for process in self.processes.values() if process.client.alive]
        if clients and not self.world.quiet:
            self.random.choice(clients).ask(self._draw_request(), self._note_answer)

    def _note_answer(self, answer: Any) -> None:
        kind, value = answer
        if kind == "value" and isinstance(value, dict):
            if "strategy" in value:
                self._keys.append(value["key"])
            elif "hosts" in value:
                self._names.append(value["name"])

    def _draw_request(self) -> ControlRequest[Any]:
        random = self.random
        name = random.choice(self._names[-4:])
        key = random.choice(self._keys[-2:] or [""])
        alias = random.choice([None, "a", "b"])
        owned = random.random() < 0.7
        bundles = [random.choice(_NEEDS[1:]) for _ in range(random.randint(1, 3))]
        reservation = reservation_messages.AddReservation(
            f"{random.getrandbits(64):x}", bundles, random.choice(_STRATEGIES), alias, "", owned
        )
        weighted = [
            (10, self._draw_addition(key, alias, owned)),
            (4, reservation),
            (
                2,
                reservation_messages.OfferAmounts(
                    f"h{random.randint(0, 2)}", {"licence": random.randint(0, 2)}
                ),
            ),
            (3, messages.RemoveRole(name, kill=random.random() < 0.7)),
            (2, temporary_role_messages.KillWorkers(name)),
            (1, temporary_role_messages.ReleaseNeeds(name)),
            (1, reservation_messages.ReleaseReservation(key)),
            (3, messages.ResolveActor(f"{name}-0")),
            (2, reservation_messages.WaitForReservation(key)),
        ]
        weights, requests = zip(*weighted, strict=True)
        return random.choices(requests, weights)[0]

    def _draw_addition(self, key: str, alias: str | None, owned: bool) -> ControlRequest[Any]:
        random = self.random
        role = self.role("a") | {"per_group": 1, "total": random.choice([1, 1, 2])}
        options = TemporaryOptions(alias, needs=random.choice(_NEEDS))
        options.always_restart = random.random() < 0.5
        place = random.random()
        if place < 0.4 and key:
            role["reservation"] = key
            options.bundle = random.choice([None, 0, 1])
        elif place > 0.8:
            options.host = f"h{random.randint(0, 2)}"
            options.soft_host = random.random() < 0.5
        return temporary_role_messages.AddTemporaryRole(role, b"", options, owned, exist_ok=True)

    def _settled(self) -> bool:
        """Return whether all runs that is to run. A temporary role may wait for a host for ever."""
        job = self.world.job_state
        running = {peer for peer, process in self.processes.items() if process.client.alive}
        wanted = {actor.peer for actor in job.iter_actors() if actor.desired == "run"}
        for role in job.roles.values():
            is_homeless = role.temporary and any(map(job.is_unplaced, role.actors))
            if not is_homeless and any(actor.start_pending for actor in role.actors):
                return False
        return job.stage in ("running", "ended") and running == wanted


class Bookkeeper:
    """Keeps accounts of its own after each entry. It stands in for the `Umpire`."""

    def __init__(self, simulation: Job) -> None:
        self.seen: Counter[str] = Counter()
        self._simulation = simulation
        self._present: dict[str, list[tuple[str, int]]] = {}
        """The process and the node of each worker of each temporary role, as of the last entry."""
        self._ever_named: set[str] = set()
        self._ever_placed: set[str] = set()
        self._has_news = False
        self.phases = PhaseChecker()
        simulation.world.check = self._check
        simulation.world.referee.ears["membership"] = self._note_request

    def told_master(self, *_: Any) -> None:
        pass

    def told_end(self, _: Any) -> None:
        pass

    def _note_request(self, _: Any) -> None:
        self._has_news = True

    def _check(self) -> None:
        job = self._simulation.world.job_state
        if not self._has_news and job.version == self.seen["version"]:
            return
        self._has_news = False
        self.seen["version"] = job.version
        self.phases.check(job)
        if job.stage != "running":
            demand(not job.pending_roles, job.pending_roles, "are pending in a job that ends")
            return
        self._check_names(job)
        for role in job.list_temporary_roles():
            self._check_life(job, role)
        for key, reservation in job.reservations.items():
            self._check_reservation(job, key, reservation)
        self._check_amounts(job)

    def _check_names(self, job: JobState) -> None:
        roles = job.list_temporary_roles()
        present = {role.name: [(one.peer, one.node) for one in role.actors] for role in roles}
        for name, workers in present.items():
            earlier = self._present.get(name)
            demand(earlier is not None or name not in self._ever_named, name, "is used again")
            self.seen["was pending"] += earlier == [] and workers != []
            nodes = [node for _, node in workers]
            self.seen["moved"] += bool(earlier) and [node for _, node in earlier] != nodes
        for name in self._present.keys() - present.keys():
            demand(job.removed.get(f"{name}-0"), name, "is gone without a cause")
            for peer, node in self._present[name]:
                process = self._simulation.processes.get(peer)
                is_alive = process and process.client.alive and job.nodes[node].state == "up"
                demand(not is_alive, peer, "is forgotten while it runs")
        self._present = present
        self._ever_named |= present.keys()

        aliases = [role.temporary.alias for role in roles if not role.removing]
        demand(all(aliases.count(alias) <= 1 for alias in "ab"), aliases, "has an alias twice")

    def _check_life(self, job: JobState, role: Any) -> None:
        if role.removing:
            self.seen["lost its owner"] += bool(role.lost_owner)
            return
        demand(_is_owner_alive(job, role.owner), role, "outlives its owner")
        demand(not job.is_orphaned(role), role, "outlives its reservation")
        demand(not role.actors or not all(one.gone for one in role.actors), role, "stays, dead")
        options = role.temporary
        if options.host and not options.soft_host:
            demand(all(one.host == options.host for one in role.actors), role, "is elsewhere")

    def _check_reservation(self, job: JobState, key: str, reservation: Any) -> None:
        demand(_is_owner_alive(job, reservation.owner), reservation, "outlives its owner")
        if reservation.cluster is not None:
            return
        nodes = [bundle.node for bundle in reservation.bundles if bundle.node is not None]
        demand(all(job.nodes[node].state == "up" for node in nodes), reservation, "is on no host")
        if len(nodes) == len(reservation.bundles):
            self._ever_placed.add(key)
        demand(not nodes or key in self._ever_placed, reservation, "is placed in part")
        self.seen["lost a bundle"] += key in self._ever_placed and reservation.is_pending
        if reservation.strategy == "strict_pack":
            demand(len(set(nodes)) <= 1, reservation, "is on several hosts")
        if reservation.strategy == "strict_spread":
            demand(len(set(nodes)) == len(nodes), reservation, "shares a host")

    def _check_amounts(self, job: JobState) -> None:
        """Demand that nothing is given out twice, and that nothing waits beside enough room."""
        free: Counter[tuple[Any, str]] = Counter()
        """By a node or a bundle, and a device or "licence", how much is left."""
        for number, node in enumerate(job.nodes):
            offer = node.amounts | {"accelerator": len(node.devices)}
            _book(free, number, offer, node.devices, +1)
        for key, reservation in job.reservations.items():
            for index, bundle in enumerate(reservation.bundles):
                if bundle.node is not None:
                    _book(free, bundle.node, bundle.amounts, bundle.devices, -1)
                    _book(free, (key, index), bundle.amounts, bundle.devices, +1)
        for actor in job.iter_actors():
            role = job.roles[actor.role]
            needs = role.temporary.needs if role.temporary else {"accelerator": role.accelerator}
            if job.is_unplaced(actor):
                continue
            if role.reservation not in job.reservations:
                _book(free, actor.node, needs, actor.devices, -1)
            elif role.temporary:
                bundle = job.reservations[role.reservation].bundles[actor.bundle]
                is_right = actor.node == bundle.node and role.temporary.bundle in (
                    None,
                    actor.bundle,
                )
                demand(is_right, actor, "is outside of its bundle")
                _book(free, (role.reservation, actor.bundle), needs, actor.devices, -1)
                self.seen["in a bundle"] += 1
        demand(min(free.values()) > -_TOLERANCE, "too much is given out:", free)

        usable = [n for n, node in enumerate(job.nodes) if node.state == "up" and not node.spare]
        if any(min(free[node, "0"], free[node, "1"]) >= 1 for node in usable):
            for waiter, needs in _list_single_waiters(job):
                demand("licence" in needs, waiter, "waits beside an empty host")


def _book(free: Counter[Any], where: Any, amounts: Any, devices: list[str], sign: int) -> None:
    free[where, "licence"] += sign * amounts.get("licence", 0)
    left = amounts.get("accelerator", 0)
    for device in devices:
        free[where, device] += sign * min(1, left)
        left -= 1
    demand(left <= 0, amounts, "has too few devices:", devices)


def _list_single_waiters(job: JobState) -> list[tuple[Any, Any]]:
    """Return what is pending and needs one place on any host, each with its needs."""
    waiters = []
    for role in job.pending_roles.values():
        if role.total == 1 and not role.reservation and not role.temporary.host:
            waiters.append((role, role.temporary.needs))
    for reservation in job.reservations.values():
        if reservation.is_pending and len(reservation.bundles) == 1:
            waiters.append((reservation, reservation.bundles[0].amounts))
    return waiters


def _is_owner_alive(job: JobState, peer: str) -> bool:
    owner = job.find_actor_by_peer(peer)
    return not peer or (owner is not None and owner.live)


def play(seed: int) -> Counter[str]:
    job = BusyJob(seed)
    try:
        job.run()
    except (Violation, Exception) as error:
        error.add_note(f"SIM_SEED={seed} at {job.world.now:.3f} s")
        raise
    return job.umpire.seen
