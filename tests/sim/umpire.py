"""Check the decisions of the membership against the rules that it must keep.

The `Umpire` reads its decisions after each entry, keeps accounts of its own, and knows what the
processes really do.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import permutations
from typing import Any, NamedTuple

from runtime.control.membership.messages import PackedLayout
from runtime.control.membership.queries import describe_layout
from runtime.control.membership.role_index import RoleIndex
from tests.sim.phases import PhaseChecker
from tests.sim.referee import demand
from tests.sim.world import World


class Seat(NamedTuple):
    """An actor after the entry before."""

    peer: str
    node: int
    desired: str
    unit: tuple[Any, ...]
    """What restarts together."""


class Umpire:
    def __init__(self, world: World, processes: dict[str, Any]) -> None:
        self._world = world
        self._processes = processes
        world.check = self._check
        world.referee.ears["membership"] = self._heard
        self.seen: Counter[Any] = Counter()
        """What has happened at all."""
        self._seats: dict[str, Seat] = {}
        self._causes: dict[Any, set[str]] = defaultdict(set)
        """By unit, since its last start: "failed", "lost", "asked", "joined", "unfit", "partner".

        "together" says that the unit restarts with another role."""
        self._limits: dict[tuple[str, int], int] = {}
        """By role and addition, the restarts that each unit may use."""
        self._met: dict[str, set[str]] = defaultdict(set)
        """By process, the attempts of its partner role that were wanted at the same time."""
        self._failed_places: set[tuple[str, int]] = set()
        """Name and node of all ranks of "t" that have ever failed."""
        self._plain_restarts = 0
        """How often "t" has started again for no other cause than a failure."""
        self._used: Counter[Any] = Counter()
        self._serving: set[str] = set()
        """The processes that were to run when the job was stopped from outside."""
        self._masters: dict[str, Any] = {}
        self._stage = "new"
        self._outside = False
        self._news = None
        self._fresh = False
        self.phases = PhaseChecker()

    def _heard(self, message: Any) -> None:
        self._fresh = True
        self._outside |= message["op"] in ("stop", "kill")
        for seat in self._seats.values():
            if message.get("peer") == seat.peer and seat.desired and message.get("has_answered"):
                self._heard_answer(seat)
            if message.get("peer") == seat.peer and (message.get("code") or message.get("signal")):
                self._heard_end(seat, message)
            elif message["op"] in ("restart", "remove") and message.get("role") == seat.unit[0]:
                self._causes[seat.unit].add("asked")
            elif "joins" in message and seat.unit[0] == "t":
                self._causes[seat.unit].add("joined")

    def _heard_answer(self, seat: Seat) -> None:
        role = self._world.job_state.roles.get(seat.unit[0])
        if role is not None and role.has_default_max and not role.driver:
            self.seen["earned"] += self._used[seat.unit] > 0
            self._used[seat.unit] = self._used[seat.unit, "at most"] = 0
            self._limits[role.name, role.added] = 10

    def _get_limit(self, role: Any) -> int:
        return self._limits.setdefault((role.name, role.added), role.max)

    def _heard_end(self, seat: Seat, report: Any) -> None:
        causes = self._causes[seat.unit]
        if not seat.desired or (seat.desired != "run" and report.get("stopped")):
            return
        if report.get("error", {}).get("final"):
            causes.add("unfit")
            return
        if seat.desired == "run" or causes & {"unfit", "partner", "together"}:
            causes.add("failed")
        if seat.unit[0] == "t":
            self._failed_places.add((seat.peer.partition(".")[0], seat.node))

    def _check(self) -> None:
        job = self._world.job_state
        news = job.version, job.stage, [(node.version, node.state) for node in job.nodes]
        if not self._fresh and news == self._news:
            return
        self._fresh = False
        self._news = news
        self.phases.check(job)
        for seat in self._seats.values():
            if job.nodes[seat.node].state == "lost":
                self._causes[seat.unit].add("lost" if seat.desired else "was lost")
        self._check_partners(job)
        seats = {}
        for role in job.roles.values():
            self._get_limit(role)
            own = {a.name: Seat(a.peer, a.node, a.desired, _unit(role, a)) for a in role.actors}
            self._check_group(job, role)
            self._check_missing(job, role)
            self._check_changes(job, role, own)
            _check_shape(job, role)
            seats |= own
        for name in self._seats.keys() - seats.keys():
            self._demand_dead(self._seats[name], "is forgotten")
            self.seen["shrunk" if name[0] == "t" else "removed"] += 1
        self._seats = seats
        _check_devices(job)
        _check_derived_state(job)
        self._check_order_of_stop(job)
        self.seen["on bundles"] |= any(role.reservation for role in job.roles.values())
        if job.stage != self._stage:
            self._check_stage(job)
            self._stage = job.stage

    def _check_partners(self, job: Any) -> None:
        """Demand that no process meets two attempts of its partner role."""
        linked = [role for role in job.roles.values() if role.together_with and role.actors]
        for role, partner in permutations(linked, 2):
            if self._causes[_unit(role, role.actors[0])] - {"together", "was lost"}:
                unit = _unit(partner, partner.actors[0])
                runs = any(seat.unit == unit and seat.desired for seat in self._seats.values())
                # If both have failed, the first to fail pays, which may be the last to be reported.
                own_causes = self._causes[_unit(role, role.actors[0])]
                if runs or "failed" in own_causes & self._causes[unit]:
                    self._causes[unit].add("together")
                    self.seen["together"] = 1
            attempts = {actor.peer.partition(".")[2] for actor in partner.actors if actor.desired}
            for actor in role.actors:
                if actor.desired:
                    self._met[actor.peer] |= attempts
                    demand(len(self._met[actor.peer]) <= 1, actor, "meets a new", partner.name)

    def _check_group(self, job: Any, role: Any) -> None:
        if not role.reservation or job.stage != "running":
            return
        demand(role.deadline is None, role, "waits for a host, though it cannot move")
        if role.reservation not in job.reservations:
            demand(role.removing, role, "outlives its cluster")
            for actor in role.actors:
                self._causes[_unit(role, actor)].add("asked")

    def _check_missing(self, job: Any, role: Any) -> None:
        """Demand that a role goes on without workers exactly while it has its `min_total`."""
        if role.min_total is None or job.stage != "running":
            return
        waiting = [a for a in role.actors if a.start_pending and job.is_unplaced(a)]
        missing = [a.name for a in waiting if may_be_missing(job, role, a)]
        demand(role.announced_missing == missing, role, "is not announced without", missing)
        self.seen["whole again"] |= self.seen["smaller"] and not waiting
        if missing:
            self.seen["smaller"] = 1
            self.seen["restarts while smaller"] |= role.restarting
            demand(role.deadline is None, role, "has enough workers, and a deadline")
            open_failures = [d for d in job.failures if d.name in missing and not d.recovered]
            demand(not open_failures, open_failures, "would be blamed for the job's end")
        elif waiting and role.edit_deadline is None:
            self.seen["too small"] = 1
            demand(role.deadline is not None, role, "has too few workers, and no deadline")

    def _check_changes(self, job: Any, role: Any, seats: dict[str, Seat]) -> None:
        started = set()
        for name, seat in seats.items():
            node = job.nodes[seat.node]
            old = self._seats.get(name)
            demand(
                not seat.desired or (node.state == "up" and not node.spare),
                seat,
                "is wanted on",
                node,
            )
            if old is None or old.peer != seat.peer:
                demand(
                    job.stage == "running" or self._stage == "running",
                    seat,
                    "starts in stage",
                    job.stage,
                )
                started.add(seat.unit)
                self.seen["moved" if old and old.node != seat.node else "started"] += 1
                self.seen["grown"] += old is None and role.actors[0].incarnation > 0
            elif old.desired:
                demand(seat.node == old.node or not seat.desired, seat, "moves while it runs")
                stopped = old.desired == "run" and seat.desired in ("stop", "kill")
                if stopped and _is_leaving_with_a_partner(job, role, seat):
                    self._causes[seat.unit].add("partner")
                demand(
                    not stopped or job.stage != "running" or self._causes[seat.unit],
                    seat,
                    "is stopped for nothing",
                )
        for unit in started:
            self._check_failing_host(job, role, seats, self._causes[unit])
            self._check_start(role, unit, seats)

    def _check_failing_host(
        self, job: Any, role: Any, seats: dict[str, Seat], causes: set[str]
    ) -> None:
        """Demand that the only rank that fails leaves its host the second time, if it can."""
        self.seen["left a failing host"] |= bool(role.failing_nodes)
        self.seen["dropped"] |= "unfit" in causes
        if role.name != "t" or role.collocation or causes != {"failed"}:
            return
        self._plain_restarts += 1
        has_spare = any(node.spare and node.state == "up" for node in job.nodes)
        if self._plain_restarts >= 2 and len(self._failed_places) == 1 and has_spare:
            ((name, node),) = self._failed_places
            demand(name not in seats or seats[name].node != node, name, "stays on a failing host")

    def _check_order_of_stop(self, job: Any) -> None:
        if job.stage != "stopping" or job.code in (None, 69):
            self._serving = {a.peer for a in job.iter_actors() if a.desired == "run"}
            return
        drivers = [a for role in job.roles.values() if role.driver for a in role.actors]
        demand(all(a.desired != "run" for a in drivers), drivers, "are not asked to stop")
        has_time = job.now < job.stage_since + job.settings.shutdown_timeout_s
        are_needed = has_time and any(a.desired == "stop" for a in drivers)
        for role in job.roles.values():
            for actor in () if role.driver or role.removing else role.actors:
                if are_needed and actor.peer in self._serving:
                    demand(actor.desired != "stop", actor, "is stopped before the drivers")
                    self.seen["stayed"] = 1
                elif not any(a.desired for a in drivers):
                    demand(actor.desired != "run", actor, "stays for nobody")

    def _check_start(self, role: Any, unit: Any, seats: dict[str, Seat]) -> None:
        before = [seat for seat in self._seats.values() if seat.unit == unit]
        causes = self._causes.pop(unit, set())
        self.seen["added"] += not before and role.added > 0
        for seat in before:
            self._demand_dead(seat, "starts again")
            demand(
                all(seat.peer != new.peer for new in seats.values()), "a gang starts without", seat
            )
            demand(causes - {"was lost"}, seat, "starts again for nothing")
            demand(role.policy != "never" or "asked" in causes, seat, "is never to be restarted")
        if role.policy == "gang":
            demand(
                len({actor.incarnation for actor in role.actors}) == 1, "attempts differ in", role
            )
        if "failed" in causes and "lost" not in causes:
            self._used[unit, "at most"] += 1
            self._used[unit] += not causes & {"was lost", "asked", "unfit", "partner", "together"}
            demand(self._used[unit] <= self._get_limit(role), unit, "is restarted too often")
            self.seen["restarted"] += 1

    def _demand_dead(self, seat: Seat, what: str) -> None:
        process = self._processes.get(seat.peer)
        if process and process.client.alive:
            demand(
                process.agent.client.peer in self._world.referee.gone, seat, what, "while it runs"
            )

    def _check_stage(self, job: Any) -> None:
        for seat in self._seats.values() if job.stage == "ended" else ():
            self._demand_dead(seat, "outlives its job")
        if self._stage != "running" or self._outside or job.code == 124:
            return
        if job.code == 0:
            drivers = [a for role in job.roles.values() if role.driver for a in role.actors]
            demand(all(a.code == 0 and not a.desired for a in drivers), "finished before", drivers)
        else:
            fatal = (self._is_fatal(job, r) for r in job.roles.values() if r.driver or not r.added)
            demand(any(fatal), "the job fails for nothing:", job.reason, dict(self._causes))

    def _is_fatal(self, job: Any, role: Any) -> bool:
        for unit in {_unit(role, actor) for actor in role.actors}:
            causes = self._causes[unit]
            if role.policy == "never" and causes & {"failed", "lost", "unfit"}:
                return True
            if (
                "failed" in causes
                and "lost" not in causes
                and self._used[unit, "at most"] >= self._get_limit(role)
                # A gang of several hosts is judged when all its ranks have ended: one may be on a
                # lost host.
                and (
                    role.policy != "gang"
                    or not role.has_processes
                    or len({a.node for a in role.actors}) == 1
                )
            ):
                return True
        homes = {actor.node for actor in role.actors if not job.is_unplaced(actor)}
        used = {actor.node for actor in job.iter_actors()}
        for reservation in job.reservations.values():  # It holds its devices even without workers.
            used.update(bundle.node for bundle in reservation.bundles)
        empty = any(node.state == "up" and n not in used for n, node in enumerate(job.nodes))
        may_shrink = role.nnodes and role.policy == "gang" and len(homes) >= role.nnodes[0]
        needed = [actor for actor in role.actors if not may_be_missing(job, role, actor)]
        return any(map(job.is_unplaced, needed)) and not empty and not may_shrink

    def told_master(self, peer: str, agent: str, master: Any) -> None:
        """An agent starts a process with this address and port of rank 0."""
        if master is not None:
            attempt = peer.partition(".")[2]
            demand(self._masters.setdefault(attempt, master) == master, peer, "has another master")
            demand(not peer.startswith("t-0.") or master[0] == agent, "rank 0 is not at", master)

    def told_end(self, end: Any) -> None:
        self.seen[end["code"]] += 1
        if (first := end["first"]) and first["code"] != 69:
            name = first["name"]
            attempt = f"{first['incarnation']:04x}"
            meant = [
                p
                for peer, p in self._processes.items()
                if p.name == name and peer.endswith(attempt)
            ]
            demand(any(p.failed for p in meant), first, "only did what it was asked to")
            demand(end["code"] == (first["code"] or 128 + first["signal"]), end)


def may_be_missing(job: Any, role: Any, actor: Any) -> bool:
    """Tell whether an actor has no host, and its role has enough others that do."""
    if role.min_total is None or not job.is_unplaced(actor):
        return False
    return sum(not job.is_unplaced(other) for other in role.actors) >= role.min_total


def _unit(role: Any, actor: Any) -> tuple[Any, ...]:
    return role.name, role.added, actor.rank if role.policy == "one" else None


def _is_leaving_with_a_partner(job: Any, role: Any, seat: Seat) -> bool:
    """Tell whether an actor may be stopped because one that it must stay with has failed."""
    nodes = {a.node for a in role.actors} if role.policy == "gang" else {seat.node}
    for death in job.failures:
        other = None if death.recovered else job.find_actor(death.name)
        if (
            other is None
            or other.node not in nodes
            or _unit(job.roles[other.role], other) == seat.unit
        ):
            continue
        if other.role == role.name or (role.collocation and job.roles[other.role].collocation):
            return True
    return False


def _check_shape(job: Any, role: Any) -> None:
    places = {(actor.node, actor.local_rank) for actor in role.actors}
    demand(len(places) == len(role.actors), "a local rank is there twice in", role)
    groups = {(actor.rank // role.per_group, actor.node) for actor in role.actors}
    demand(len(groups) * role.per_group == len(role.actors), "a group is split in", role)
    if role.nnodes and role.actors:
        nodes = len({actor.node for actor in role.actors})
        demand(role.nnodes[0] <= nodes <= role.nnodes[1] and nodes == len(role.actors), role)


def _check_derived_state(job: Any) -> None:
    """Demand that what is kept between log entries is what would be derived now."""
    for role in job.roles.values():
        kept = job.index_role(role).actors_by_node
        demand(kept == RoleIndex(role).actors_by_node, "the index of", role.name, "is outdated")
    if job.packed_layout is not None:
        layout = PackedLayout(job.version, job.packed_layout).unpack()
        demand(layout == describe_layout(job), "the packed layout is outdated")


def _check_devices(job: Any) -> None:
    taken: Counter[Any] = Counter()
    for reservation in job.reservations.values():
        owner = job.find_actor_by_peer(reservation.owner)
        demand(owner and owner.live, reservation, "outlives its owner")
        for bundle in reservation.bundles:
            for device in bundle.devices:
                taken[bundle.node, device] += bundle.amounts["accelerator"]
    for actor in job.iter_actors():
        reservation = job.reservations.get(job.roles[actor.role].reservation)
        if reservation is not None:
            bundles = [(bundle.node, bundle.devices) for bundle in reservation.bundles]
            demand((actor.node, actor.devices) in bundles, actor, "is outside of", reservation)
            continue
        left = job.roles[actor.role].accelerator
        for device in actor.devices:
            taken[actor.node, device] += min(1, left)
            left -= 1
        demand(left <= 0, actor, "has too few devices")
    demand(max(taken.values(), default=0) <= 1, "a device is given out twice:", taken)
    usable = [n for n, node in enumerate(job.nodes) if node.state == "up" and not node.spare]
    if any(not taken[n, "0"] and not taken[n, "1"] for n in usable):
        for reservation in job.reservations.values():
            demand(not reservation.is_pending, reservation, "waits beside an empty host")
        for _, request, _ in job.waiting_requests:
            (role,) = request.roles
            demand(role.total * role.accelerator > 2, request, "waits beside an empty host")
