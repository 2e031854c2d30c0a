"""The state of the machine "actors": a job's hosts, roles and actors, and the single steps that change them. Pure.

Which steps are taken is decided in `restart.py` and `placing.py`. Each step notes whom it concerns, and `effects` tells
them once, at the end of the entry: nobody sees a state in between.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from runtime.control.failures import Death
from runtime.control.state_machine import CallId, Changed, Effect, Emit
from runtime.job import Kind, format_actor_name

_KEPT = 8192
"""So many ended processes, and removed actors, are remembered beyond the size of the job."""


@dataclass(slots=True)
class JobNode:
    """One host with one agent. A host that comes back is a new node. `state`: "expected", "up" or "lost"."""

    name: str
    slots: int | None = None
    role: str | None = None
    """It is kept for this role."""
    devices: list[str] = field(default_factory=list)
    workers: int = 0
    """How many workers of a `per_host` role it takes; 0: as many as the others."""
    spare: bool = False
    has_launcher: bool = False
    """Of a job that is not detached, which cannot go on without it."""
    order: int | None = None
    """Its `--node-rank`."""
    record: dict[str, Any] = field(default_factory=dict)
    """Of a host that has joined: how commands reach it (`status.records.JobHost`)."""
    state: str = "expected"
    agent: str = ""
    address: str = ""
    ip: str = ""
    cause: str = ""
    replaces: int = -1
    version: int = 0
    """Of its wanted state."""
    started: dict[str, int] = field(default_factory=dict)
    """By actor, the first incarnation that was wanted here: its logs are here."""

    @property
    def joined(self) -> bool:
        return bool(self.record)


@dataclass(slots=True)
class Actor:
    """One rank of a role. Each start of it is an *incarnation*, whose process is called `peer`."""

    name: str
    role: str
    rank: int
    node: int = 0
    host: str = ""
    local_rank: int = 0
    devices: list[str] = field(default_factory=list)
    incarnation: int = -1
    peer: str = ""
    desired: str = ""
    """What its agent is to do with the process: "run", "stop" or "kill"; "" when there is none."""
    live: bool = False
    """The process takes part in the job: it has neither left nor ended."""
    start_pending: bool = False
    """It is to be started, when the last process has ended and it has a host."""
    displaced: bool = False
    """It is due because its host was lost."""
    returned: bool = False
    """Its program has returned, but its process stays to serve others."""
    restarts: int = 0
    """How many of its role's `max` it has used up."""
    errors: list[list[Any]] = field(default_factory=list)
    """What its last incarnations failed with. A gang counts this and `restarts` at rank 0."""
    address: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)
    cause: str = ""
    code: int | None = None

    @property
    def state(self) -> str:
        if self.live:
            return "running" if self.address else "starting"
        if self.incarnation < 0:
            return "expected"
        if self.start_pending or self.desired:
            return "restarting"
        return "exited" if self.code == 0 else "failed"

    @property
    def gone(self) -> bool:
        return self.state in ("exited", "failed")


@dataclass(slots=True)
class Role:
    """The first fields are those of `plan.plan.shapes`. `policy` "none": somebody else starts its processes."""

    name: str
    kind: Kind = "simple"
    total: int = 1
    per_group: int = 1
    nnodes: list[int] | None = None
    nproc_per_node: int | None = None
    per_host: bool = False
    accelerator: float = 0
    implied: bool = False
    collocation: str = ""
    policy: str = "none"
    max: int = 0
    only_killed: bool = False
    driver: bool = False
    join_timeout_s: float = 0.0
    reservation: str = ""
    """The key of the reservation on whose bundles it runs. Such a role never moves."""
    added: int = 0
    """Which addition to the running job it came with; 0: it was there at the start."""
    actors: list[Actor] = field(default_factory=list)
    version: int = 0
    """Of the news that last changed where its actors are."""
    port: int = 0
    """`MASTER_PORT` of this attempt, once the agent of rank 0 has chosen it."""
    restarting: bool = False
    """All its actors must end before any starts again."""
    removing: bool = False
    serves: bool = False
    """Its entry only answers calls: it never returns."""
    deadline: float | None = None
    """It waits for a host until then."""
    renewing: bool = False
    """It is restarted though none has failed. How its actors end from now on is no failure."""
    moved_in: dict[int, float | None] = field(default_factory=dict)
    """By node, when it first got actors of this role; None if it has had some from the start."""
    first_failures: list[list[str]] = field(default_factory=list)
    """Name, host and `Death.way` of the failures that have used up its restarts."""
    failing_nodes: list[int] = field(default_factory=list)
    """The nodes that it has left since it kept failing there. It returns for want of others."""
    stop: dict[str, Any] = field(default_factory=dict)
    """How they were asked: why, grace_s, and limit_s, the time that the whole stop has."""

    @property
    def drives(self) -> bool:
        """Tell whether its actors do work of their own, for which they may need the other roles."""
        return self.driver and not self.serves

    @property
    def has_processes(self) -> bool:
        return any(actor.desired for actor in self.actors)


TiedBundles = tuple[int, list[int]]
"""A node of a reservation, and bundles there whose workers get the same data."""


@dataclass(slots=True)
class ReservedNode:
    """The bundles that one node of a reservation has on the job's node `node`."""

    node: int
    bundle_count: int
    devices: list[str]
    """The GPU of each bundle. It is empty in a reservation without GPUs."""


@dataclass(slots=True)
class Reservation:
    """Bundles that are held for the process `owner`. `reservations.py` makes and ends them."""

    name: str
    owner: str
    gpus_per_bundle: float
    nodes: list[ReservedNode]
    roles: dict[str, list[list[Any]]] = field(default_factory=dict)
    """By the name of a role, its `TiedBundles` as lists, in the order of its ranks."""

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Reservation:
        """Rebuild a reservation from what `asdict` has made of it."""
        nodes = [ReservedNode(**node) for node in state["nodes"]]
        return cls(**state | {"nodes": nodes})


@dataclass(slots=True)
class JobSettings:
    """What the launcher has said of the job. Times are seconds."""

    stop_timeout_s: float = 10.0
    timeout_s: float | None = None
    fewest: int = 1
    most: int = 1
    """The job starts with `most` hosts, or `last_call_s` after it has had the `fewest`."""
    last_call_s: float = 0.0
    join_timeout_s: float = 0.0
    node_num: int | None = None
    embedded: bool = False
    """torchrun, srun or mpirun has started the workers."""


@dataclass(slots=True)
class Draining:
    """The first part of a stop, in which only the drivers have been asked (`stop_order.py`)."""

    why: str
    grace_s: float
    deadline: float
    awaits_program: bool = False
    """The program that holds the job has got the scheduler's signal, too, and may be saving."""


@dataclass(slots=True)
class LastSave:
    """The last checkpoint that a role has committed (`last_saves.py`)."""

    step: int | None = None
    path: str = ""
    is_of_stop: bool = False
    """It was committed while the job was being stopped."""
    error: str = ""
    """Why a save failed during the stop."""


class WaitingRequest(NamedTuple):
    """An addition of roles, or a reservation, that waits for room."""

    call: CallId
    message: dict[str, Any]
    why: str


@dataclass
class JobState:
    """`stage`: "new" (hosts gather), "running", "finishing" (all drivers have returned), "stopping", "ended"."""

    settings: JobSettings = field(default_factory=JobSettings)
    nodes: list[JobNode] = field(default_factory=list)
    roles: dict[str, Role] = field(default_factory=dict)
    stage: str = "new"
    stage_since: float = 0.0
    deadline: float | None = None
    """When gathering, or the job's time, is over."""
    enough_at: float | None = None
    held: bool = False
    """The program that has started the job counts as a driver that has not returned."""
    had_drivers: bool = False
    warned: bool = False
    """The user was told that the job waits for a role that never returns."""
    code: int | None = None
    reason: str = ""
    draining: Draining | None = None
    last_saves: dict[str, LastSave] = field(default_factory=dict)
    """By role."""
    failures: list[Death] = field(default_factory=list)
    restarts: int = 0
    version: int = 0
    """Counts the news that every process hears: ends of processes, and changes of where a role's actors are."""
    ended: dict[str, list[Any]] = field(default_factory=dict)
    """By process: [version, cause], oldest first."""
    lost: dict[str, int] = field(default_factory=dict)
    """The processes of lost hosts, which may still run, each with the version of that news."""
    removed: dict[str, str] = field(default_factory=dict)
    """By name, why an actor is no part of the job any more."""
    additions: int = 0
    programs: dict[int, bytes] = field(default_factory=dict)
    """By addition, what agents need to start its roles."""
    requests: list[WaitingRequest] = field(default_factory=list)
    reservations: dict[str, Reservation] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.now = 0.0
        self.out: list[Effect] = []
        self._touched: dict[str, Actor] = {}
        self._hosts_changed = False

    @classmethod
    def of(cls, state: dict[str, Any]) -> JobState:
        """From what `asdict` has made."""
        roles = {
            name: Role(**role | {"actors": [Actor(**actor) for actor in role["actors"]]})
            for name, role in state["roles"].items()
        }
        nodes = [JobNode(**node) for node in state["nodes"]]
        failures = [Death(**failure) for failure in state["failures"]]
        requests = [WaitingRequest(CallId(*call), *rest) for call, *rest in state["requests"]]
        parts = {"settings": JobSettings(**state["settings"]), "nodes": nodes, "failures": failures}
        parts["reservations"] = {
            key: Reservation.from_state(one) for key, one in state["reservations"].items()
        }
        parts["draining"] = state["draining"] and Draining(**state["draining"])
        parts["last_saves"] = {role: LastSave(**one) for role, one in state["last_saves"].items()}
        return cls(**state | parts | {"roles": roles, "requests": requests})

    # -- reading ------------------------------------------------------------------------------

    def actors(self) -> Iterable[Actor]:
        return (actor for role in self.roles.values() for actor in role.actors)

    def find(self, name: str) -> Actor | None:
        role, _, rank = name.rpartition("-")
        actors = self.roles[role].actors if role in self.roles else []
        return actors[int(rank)] if rank.isdecimal() and int(rank) < len(actors) else None

    def find_by_peer(self, peer: str) -> Actor | None:
        """The actor whose newest process that is."""
        actor = self.find(peer.rpartition(".")[0])
        return actor if actor and actor.peer == peer else None

    def node_of(self, agent: str) -> int | None:
        return next((n for n, node in enumerate(self.nodes) if node.agent == agent), None)

    def is_unplaced(self, actor: Actor) -> bool:
        return self.nodes[actor.node].state == "lost"

    # -- steps --------------------------------------------------------------------------------

    def enter(self, stage: str) -> None:
        self.stage, self.stage_since = stage, self.now
        self.out.append(Changed("stage"))

    def say(self, text: str) -> None:
        """A line for the user."""
        self.out.append(Emit({"kind": "message", "text": text}))

    def touch(self, actor: Actor) -> None:
        """Its state may have changed."""
        self._touched[actor.name] = actor

    def wake(self, node: int) -> None:
        """The wanted state of that node has changed."""
        self.nodes[node].version += 1
        self.out.append(Changed(f"node {node}"))

    def hosts_changed(self) -> None:
        """The record by which commands find the job's hosts and logs is out of date."""
        self._hosts_changed = True

    def announce(self) -> int:
        """There is news for every process; gives its version."""
        self.version += 1
        self.out.append(Changed("news"))
        return self.version

    def lay_out(self, role: Role, places: list[tuple[int, list[str]]], why: str = "") -> None:
        """Give a role that has no process these ranks: node and devices of each. Ranks beyond these are
        removed, with `why` as the cause."""
        for actor in role.actors[len(places) :]:
            self.removed[actor.name] = why
            self.touch(actor)
        new = range(len(role.actors), len(places))
        role.actors[len(places) :] = [
            Actor(format_actor_name(role.name, n), role.name, n) for n in new
        ]
        before: dict[int, int] = {}
        for actor, (node, devices) in zip(role.actors, places, strict=True):
            actor.node, actor.host, actor.devices = node, self.nodes[node].name, devices
            actor.local_rank = before[node] = before.get(node, -1) + 1
            self.touch(actor)
        role.version = self.announce()
        self.hosts_changed()

    def incarnate(self, actor: Actor, incarnation: int) -> None:
        actor.incarnation = incarnation
        actor.peer = f"{actor.name}.{self.roles[actor.role].added:04x}{incarnation:04x}"
        actor.start_pending = actor.displaced = actor.returned = False
        actor.live, actor.address, actor.metadata, actor.cause, actor.code = True, "", {}, "", None
        self.touch(actor)

    def run(self, actor: Actor, incarnation: int) -> None:
        """A new incarnation, which its agent is to start."""
        self.incarnate(actor, incarnation)
        actor.desired = "run"
        self.roles[actor.role].moved_in.setdefault(actor.node, self.now if incarnation else None)
        self.wake(actor.node)
        if actor.name not in (started := self.nodes[actor.node].started):
            started[actor.name] = incarnation
            self.hosts_changed()

    def stop(
        self,
        role: Role,
        why: str,
        grace_s: float | None = None,
        actors: Iterable[Actor] | None = None,
        *,
        limit_s: float | None = None,
    ) -> None:
        """Ask the processes of a role, or only these `actors`, to stop. None is asked twice."""
        grace_s = grace_s or self.settings.stop_timeout_s
        for actor in role.actors if actors is None else actors:
            if actor.desired == "run":
                role.stop = {"why": why, "grace_s": grace_s, "limit_s": limit_s or grace_s}
                actor.desired = "stop"
                self.wake(actor.node)

    def set_due(self, actors: Iterable[Actor], due: bool) -> None:
        for actor in actors:
            if actor.start_pending != due:
                actor.start_pending = due
                self.touch(actor)

    def fence(self, actor: Actor, cause: str) -> None:
        """Its process takes no part any more."""
        actor.cause = cause
        self.touch(actor)
        if actor.live:
            actor.live = False
            self.drop_claims(actor.peer)
            self.ended[actor.peer] = [self.announce(), cause]
            self.out.append(Emit({"kind": "lost", "peer": actor.peer, "cause": cause}))

    def declare_lost(self, actor: Actor) -> None:
        """Have every process refuse the calls of this actor's process, which may still run."""
        self.lost[actor.peer] = self.announce()
        self.out.append(Emit({"kind": "may still run", "peer": actor.peer}))

    def drop_claims(self, peer: str) -> None:
        """Forget the waiting requests and the reservations of a process that has ended."""
        self.requests = [request for request in self.requests if request.call.client != peer]
        self.reservations = {
            key: one for key, one in self.reservations.items() if one.owner != peer
        }

    def effects(self) -> list[Effect]:
        """All that the steps since the last call lead to."""
        # Removals come last: a barrier that they complete must know the other changes.
        for actor in sorted(self._touched.values(), key=lambda a: self.find(a.name) is None):
            there = self.find(actor.name) is not None
            event = {key: getattr(actor, key) for key in ("name", "role", "peer", "cause")}
            event |= {"kind": "member", "state": actor.state if there else "removed"}
            event["gone"] = there and actor.gone and not self.roles[actor.role].removing
            self.out += [Emit(event), Changed(f"actor {actor.name}")]
        if self._hosts_changed and self.stage != "new":
            placed = {a.name: a.node for a in self.actors() if a.desired or a.start_pending}
            self.out.insert(
                0, Emit({"kind": "hosts", "nodes": list(map(asdict, self.nodes)), "placed": placed})
            )
        kept = _KEPT + sum(len(role.actors) for role in self.roles.values())
        for table in (self.ended, self.lost, self.removed):
            while len(table) > kept:
                del table[next(iter(table))]
        out, self.out, self._touched, self._hosts_changed = self.out, [], {}, False
        return out
