"""Agents with real replicas in a seeded world: delay, loss, reordering, cuts, crashes, pauses, and
clocks that differ.

Clients use kv, a lock and a barrier, and what they see is checked. SIM_RUNS=n for more schedules,
from SIM_SEED on.
"""

import heapq
import os
import random
from collections import Counter
from itertools import count

import pytest

from runtime.base.messages import decode, encode
from runtime.base.version import VERSION
from runtime.control import plane
from runtime.control.barrier import Barrier
from runtime.control.events import AgentJoined, MasterElected, VotersChanged
from runtime.control.kv import KvStore
from runtime.control.leader import Leader
from runtime.control.locks import Locks, _Lock
from runtime.control.master import Master
from runtime.control.messages import Envelope
from runtime.control.plane import ControlPlane
from runtime.control.replica import Replica
from runtime.control.replica_messages import ReplicaMessage
from runtime.control.state_machine import CallId, Emit, Fail, Reply, Send
from runtime.coordinator.workers import WorkerRegistry
from runtime.errors import VersionConflict
from tests.sim.mutants import mutated

CLIENTS = 2
STORM_S = 22.0


class WitnessRegistry(WorkerRegistry):
    """It announces "a" as the first host, and the agent `witness` as the witness."""

    def __init__(self, witness):
        super().__init__()
        self._witness = witness

    def handle(self, request, call, now):
        effects = super().handle(request, call, now)
        for effect in effects:
            if type(effect) is Emit and isinstance(joined := effect.event, AgentJoined):
                joined.node = ord(joined.peer) - ord("a")
                joined.is_witness = joined.peer == self._witness
        return effects


class Agent:
    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.alive = True
        self.paused_until = 0.0
        self.due = None
        self.offset = world.dice.uniform(0, 1e6)
        self.pace = world.dice.uniform(0.8, 1.25)
        registry = WitnessRegistry(world.witness)
        control_plane = ControlPlane(
            {"workers": registry, "barrier": Barrier(), "kv": KvStore(), "locks": Locks()}
        )
        self.replica = Replica(name, Master(control_plane, 1e5), 3.0, first=name == "a")

    def do(self, method, *args):
        world = self.world
        if not self.alive:
            return
        if world.now < self.paused_until:
            return world.at(self.paused_until + world.dice.random() / 100, self.do, method, *args)
        now = self.offset + world.now * self.pace
        effects = []
        if method != "tick":
            effects = getattr(self.replica, method)(*args, now)
        elif args[0] == self.due:
            self.due, due = None, self.replica.get_deadline()
            effects = self.replica.tick(now) if due is not None and due <= now else []
        for effect in effects:
            world.perform(self, effect)
        if (due := self.replica.get_deadline()) is not None and (
            self.due is None or due < self.due
        ):
            self.due = due
            world.at((due - self.offset) / self.pace + 1e-4, self.do, "tick", due)


class Client:
    """It repeats its command only when its agent tells of a master, as a worker does."""

    def __init__(self, world, rank):
        self.world = world
        self.name = f"w-{rank}.0"
        self.master = (0, "a")
        self.number = 0
        self.program = self.run(rank)
        self.command = None
        self.rounds = 0
        self.arrivals = 0

    def run(self, rank):
        world = self.world
        yield (
            "workers",
            {"op": "register", "worker_id": self.name, "rank": rank, "world": CLIENTS, "about": {}},
        )
        while True:
            for _ in range(2):
                known = len(world.puts)
                found = yield "kv", {"op": "get", "key": "n"}
                assert (found["value"] or 0) == found["version"] >= known, (
                    "a read is older than an acknowledged put"
                )
                world.tried[found["version"] + 1] += 1
                put = yield (
                    "kv",
                    {
                        "op": "put",
                        "key": "n",
                        "value": found["version"] + 1,
                        "if_version": found["version"],
                    },
                )
                if isinstance(put, VersionConflict):
                    assert world.tried[found["version"] + 1] > 1, (
                        "a put meets itself, or what was read is lost"
                    )
                else:
                    assert world.puts.setdefault(put["version"], put) is put, "two puts have won"
            for name in sorted(set(world.masters.values())):
                read = Envelope("kv", {"op": "get", "key": "n"})
                world.at(
                    0, world.agents[name].do, "handle", read, CallId("reader", len(world.puts))
                )
            fence = yield "locks", {"op": "acquire", "name": "l", "claim": "c"}
            assert (world.holder, fence) == (None, world.fence + 1), "two hold the lock"
            world.holder = self
            world.fence = fence
            yield "kv", {"op": "get", "key": "n"}
            world.holder = None
            yield "locks", {"op": "release", "name": "l", "claim": "c"}
            self.arrivals += 1
            self.rounds = (yield "barrier", {"op": "arrive", "name": "b"})["generation"]
            assert self.rounds == self.arrivals <= min(other.arrivals for other in world.clients), (
                "a barrier lets one through"
            )

    def answered(self, number, answer):
        if number == self.number:
            (machine, message) = self.program.send(answer)
            self.number = number + 1
            self.command = Envelope(machine, message, open=[])
            self.send(self.world.dice.choice([0.01, 0.01, 1.5]))

    def send(self, delay):
        self.world.at(
            self.world.now + delay,
            self.world.agents[self.master[1]].do,
            "handle",
            self.command,
            CallId(self.name, self.number),
        )

    def moved(self, master):
        if master > self.master:
            self.master = master
            self.send(0.01)


class World:
    witness = None
    faults = ("crash", "pause", "cut", "cut", "split", "one way")

    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.now = 0.0
        self.events = []
        self.order = count()
        self.agents = {name: Agent(self, name) for name in "abcdef"[: self.dice.randint(3, 6)]}
        self.clients = [Client(self, rank) for rank in range(CLIENTS)]
        self.loss = self.dice.choice([0, 0.05, 0.25])
        self.slow = self.dice.choice([0, 0.05, 0.4])
        self.cuts = {}
        self.masters = {0: "a"}
        self.voters = (0, ["a"])
        self.seen = Counter()
        self.puts = {}
        self.tried = Counter()
        self.holder = None
        self.fence = 0

    def at(self, when, *call):
        heapq.heappush(self.events, (max(when, self.now), next(self.order), call))

    def perform(self, agent, effect):
        dice = self.dice
        stormy = self.now < STORM_S
        if type(effect) is Send:
            lost = (
                self.cuts.get((agent.name, effect.peer), 0) > self.now or dice.random() < self.loss
            )
            if not (stormy and lost):
                delay = dice.random() * (1.5 if stormy and dice.random() < self.slow else 0.02)
                message = decode(encode(effect.message), ReplicaMessage)
                self.at(self.now + delay, self.agents[effect.peer].do, "receive", message)
        elif type(effect) in (Reply, Fail):
            if effect.call.client == "reader":
                assert effect.value["version"] >= effect.call.id, "a deposed master answers"
            for client in self.clients:
                if client.name == effect.call.client:
                    self.at(self.now + 0.01, client.answered, effect.call.id, effect[1])
        elif type(effect) is Emit and isinstance(event := effect.event, MasterElected):
            assert self.masters.setdefault(event.view, event.peer) == event.peer, (
                "a view has two masters"
            )
            for client in self.clients:
                self.at(self.now + dice.random() * 4, client.moved, (event.view, event.peer))
        elif (
            type(effect) is Emit
            and isinstance(event, VotersChanged)
            and event.view >= self.voters[0]
        ):
            self.voters = event.view, event.voters
            self.seen[f"{len(event.voters)} voters"] += 1

    @property
    def master(self):
        return self.agents[self.masters[max(self.masters)]]

    def disturb(self):
        dice = self.dice
        victim = dice.choice([self.master, dice.choice([*self.agents.values()])])
        until = min(STORM_S, self.now + dice.uniform(1, 12))
        match dice.choice(self.faults):
            case "crash":
                victim.alive = False
                self.at(until, lambda: self.master.do("handle_loss", victim.name, "no power"))
            case "pause":
                victim.paused_until = until
            case kind:
                side = {victim.name, *dice.sample([*self.agents], 2 * (kind == "split"))}
                pairs = [
                    (one, other)
                    for one in self.agents
                    for other in self.agents
                    if (one in side) != (other in side)
                ]
                self.cuts |= {
                    pair: until for pair in pairs if kind != "one way" or dice.random() < 0.5
                }

    def run(self, until, done=bool):
        while self.events and self.events[0][0] < until and not done():
            self.now, _, (function, *args) = heapq.heappop(self.events)
            function(*args)

    def play(self):
        for name in self.agents:
            self.agents["a"].do(
                "handle",
                Envelope("workers", {"op": "hello", "version": VERSION}),
                CallId(name, 1),
            )
        for client in self.clients:
            client.answered(0, None)
        for _ in range(self.dice.randint(1, 6)):
            self.at(self.dice.uniform(0, STORM_S), self.disturb)
        self.run(STORM_S)
        goal = max(client.arrivals for client in self.clients) + 1
        self.run(
            STORM_S + 40, finished := lambda: min(client.rounds for client in self.clients) >= goal
        )
        living = {name: agent.replica for name, agent in self.agents.items() if agent.alive}
        lists = [self.voters[1], *(replica.voters for replica in living.values() if replica.voters)]
        has_quorum = all(2 * len(living.keys() & set(voters)) > len(voters) for voters in lists)
        assert finished() or not has_quorum, "a majority lives, and a caller is not answered"
        if finished() and has_quorum and len(living) >= 3:
            self.run(
                self.now + 30,
                whole := lambda: len(self.voters[1]) == 3 and living.keys() >= set(self.voters[1]),
            )
            assert whole(), "a lost voter is not replaced"
        return self.seen + Counter(moves=len(self.masters) - 1, ends=not finished())


class WitnessWorld(World):
    """The agent "c" is a witness, which registers last. Any host may crash."""

    witness = "c"

    def __init__(self, seed):
        super().__init__(seed)
        self.agents[self.witness] = self.agents.pop(self.witness)


class SpotWorld(WitnessWorld):
    """After a storm without crashes, all hosts but the first and the witness lose their power."""

    faults = ("pause", "cut", "split", "one way")

    def play(self):
        super().play()
        self.run(self.now + 5)
        assert {"a", self.witness} <= set(self.voters[1]), "a host that stays does not vote"

        self.spot_hosts = [self.agents[name] for name in self.agents.keys() - {"a", self.witness}]
        for agent in sorted(self.spot_hosts, key=lambda agent: agent.name):
            # A host goes at once, or else at the worst moment: when it has been made a voter.
            if agent.name in self.voters[1] or self.dice.random() < 0.3:
                agent.alive = False
        self.run(self.now + 10, self.reclaim_new_voters)
        for agent in self.spot_hosts:
            agent.alive = False

        goal = max(client.arrivals for client in self.clients) + 1
        self.run(
            self.now + 40, finished := lambda: min(each.rounds for each in self.clients) >= goal
        )
        assert finished(), "the first host and the witness live, and a caller is not answered"
        return self.seen + Counter({f"master on {self.master.name}": 1})

    def reclaim_new_voters(self):
        for agent in self.spot_hosts:
            if agent.name in self.master.replica.voters:
                agent.alive = False


def play_seeds(world_class, runs):
    seen = Counter()
    first = int(os.environ.get("SIM_SEED", "0"))
    for seed in range(first, first + int(os.environ.get("SIM_RUNS", runs))):
        try:
            seen += world_class(seed).play()
        except Exception as error:
            error.add_note(f"SIM_SEED={seed}")
            raise
    return seen


@pytest.mark.timeout(900)
def test_no_schedule_breaks_a_promise():
    seen = play_seeds(World, 120)
    assert seen.keys() >= {"moves", "ends", "2 voters", "4 voters"}
    print(seen)


@pytest.mark.timeout(900)
def test_no_schedule_with_a_witness_breaks_a_promise():
    assert play_seeds(WitnessWorld, 30).keys() >= {"moves", "ends"}


@pytest.mark.timeout(900)
def test_the_first_host_and_the_witness_outlive_all_other_hosts():
    assert play_seeds(SpotWorld, 30).keys() >= {"master on a", "master on c"}


@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        (plane._list_anchors, "if agent.is_witness or", "if"),
        (plane._list_anchors, " or agent.node == 0", ""),
        (Leader._choose_voters, " or must_make_room", ""),
    ],
)
def test_the_spot_schedules_find(function, old, new, monkeypatch):
    monkeypatch.setattr(function, "__code__", mutated(function, old, new))
    with pytest.raises(AssertionError, match=r"does not vote|the witness live"):
        play_seeds(SpotWorld, 500)


RARE = {
    "a vote is given twice": 579,
    "questions do not wait": 350,
    "a beat confirms entries": 213,
    "the state lacks waiters": 110,
    "the state lacks answers": 251,
    "a lock's waiters are lost": 273,
}
"""Where the search begins for mutants that few schedules find."""
MUTANTS = {
    "the quorum of a round is off by one": (
        Leader._release_confirmed_effects,
        "(len(rounds) - 1) // 2",
        "-1",
    ),
    "the quorum of a vote is off by one": (
        Replica._count_vote,
        "<= len(self._voters)",
        "< len(self._voters) - 1",
    ),
    "a vote is given twice": (
        Replica._receive_vote_request,
        "self._voted_view >= request.view",
        "False",
    ),
    "an older copy is elected": (Replica._receive_vote_request, "< self._log_position", "is None"),
    "effects do not wait": (
        Leader._release_confirmed_effects,
        "not self._is_job_end_confirmed",
        "False",
    ),
    "questions do not wait": (Leader.hold, "self._round += 1", "self._round += bool(self._log)"),
    "a beat confirms entries": (Replica._receive_append, "if is_up_to_date", "if True"),
    "a gap is passed over": (
        Replica._update_plane_copy,
        "start > self._log_position",
        "(start.view, 0) > self._log_position",
    ),
    "a voter goes on in the old view": (Replica._enter_view, "self.view = view", "pass"),
    "the state lacks waiters": (plane._dump_client_record, "dict(client.waiting)", "{}"),
    "the state lacks answers": (plane._dump_client_record, "encode(client.outcomes)", "{}"),
    "a lock's waiters are lost": (
        Locks.dump,
        "self._claims.values()",
        "claim for claim in self._claims.values() if claim.is_granted",
    ),
    "a lock is given to all": (_Lock.select_fitting, "<= _MAX_TAKEN_SHARE", "> 0"),
    "voters are not replaced": (Leader._choose_voters, "if voter not in unhealthy", "if voter"),
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MUTANTS)
def test_the_schedules_find(name, monkeypatch):
    monkeypatch.setattr(MUTANTS[name][0], "__code__", mutated(*MUTANTS[name]))
    with pytest.raises(
        (AssertionError, TypeError)
    ):  # the second: a client gets an error for an answer
        [World(seed).play() for seed in range(RARE.get(name, 0), 5000)]
