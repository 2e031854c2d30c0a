"""All machines of a job outlive their masters: replicas must decide as a plane does that is never copied.

The network is perfect here; `control/test_replica.py` has its faults.
"""

import random
from collections import Counter, deque

import pytest

from runtime.control.actors import Actors
from runtime.control.commits import Commits
from runtime.control.directory import NameDirectory
from runtime.control.ledger import Ledger
from runtime.control.master import Master
from runtime.control.plane import Plane, standard_machines
from runtime.control.replica import Replica
from runtime.errors import RuntimeFault
from runtime.machine import Call, Emit, Fail, Reply, Send
from tests.sim.mutants import mutated
from tests.unit.control.rig import KILLED, role

HOSTS, MOVES = 6, 3


def _master():
    return Master(Plane(standard_machines("driver")), 1e5)


def _plain(effects):
    """Without what replication adds, and such that errors that say the same are equal."""
    return [
        (e.call, repr(e.error)) if isinstance(e, Fail) else e
        for e in effects
        if not (isinstance(e, Emit) and e.event["kind"] in ("master", "voters"))
    ]


class Job:
    def __init__(self, seed):
        self.dice, self.now, self.calls, self.seen = random.Random(seed), 0.0, 0, Counter()
        names = [f"@agent-{n}.0" for n in range(HOSTS)]
        self.replicas = {n: Replica(n, _master(), 3.0, first=n == names[0]) for n in names}
        self.twin, self.master = _master(), self.replicas[names[0]]
        nodes, roles = [{"name": name} for name in names], [role("w", 2, "one", 99)]
        begin = {"nodes": nodes, "roles": roles, "settings": {}}
        for n, name in enumerate(names):
            self.ask(name, "actors", "agent" if n else "begin", node=n, address="a", **begin)
        self.agent = names[-1]
        self.programs = [self.save(), self.read(0), self.read(1), self.name(), self.change()]
        self.wait(1.0)

    def deliver(self, sender, effects):
        """Gives what is no message between replicas."""
        queue, rest = deque((sender, effect) for effect in effects), []
        while queue:
            sender, effect = queue.popleft()
            if not isinstance(effect, Send):
                rest.append(effect)
            elif other := self.replicas.get(effect.peer):
                answers = other.handle({**effect.message, "sender": sender}, None, self.now)
                queue += [(other.me, answer) for answer in answers]
        return rest

    def wait(self, seconds):
        for _ in range(int(seconds * 4)):
            self.now += 0.25
            for replica in self.replicas.values():
                if (due := replica.deadline()) is not None and due <= self.now:
                    self.deliver(replica.me, replica.tick(self.now))

    def both(self, method, *args):
        effects = self.deliver(self.master.me, getattr(self.master, method)(*args, self.now))
        expected = getattr(self.twin, method)(*args, self.now + self.master._ahead)
        assert _plain(effects) == _plain(expected)
        return effects

    def ask(self, client, machine, op, **fields):
        """The answer; None for an error, and for a question that has to wait, which is given up."""
        self.calls += 1
        call = Call(client, self.calls)
        command = {"op": "ask", "machine": machine, "message": {"op": op, **fields}, "open": []}
        for effect in self.both("handle", command, call):
            if isinstance(effect, Reply | Fail) and effect.call == call:
                assert isinstance(effect, Reply) or isinstance(effect.error, RuntimeFault), effect
                self.seen[op] += isinstance(effect, Reply)
                return effect.value if isinstance(effect, Reply) else None
        self.both("cancelled", call)
        return None

    def move(self):
        old = self.replicas.pop(self.master.me)
        self.wait(4.0)
        (self.master,) = (replica for replica in self.replicas.values() if replica.leading)
        self.both("lost", old.me, "no power")
        self.wait(1.0)
        for voter in self.master.voters:
            assert self.replicas[voter].master.plane.dump() == self.twin.plane.dump()

    def worker(self, rank):
        return self.twin.plane.machines["actors"]._job.find(f"w-{rank}").peer

    def save(self):
        def ask(op, **fields):
            return self.ask(self.agent, "commits", op, **fields)

        for step in range(999):
            about = {"path": "p", "role": "w", "world": 2, "step": step, "name": "w-0"}
            for op in ("begin", "offer", "share", "latest", "written", "committed", "outcome"):
                for rank in (0, 1):
                    blobs = {"own": [f"b{rank}", 9], "same": ["s", 5]}
                    yield ask(op, token=str(step), rank=rank, blobs=blobs, metadata="m", **about)

    def read(self, rank):
        def ask(op, **fields):
            return self.ask(self.worker(rank), "ledger", op, dataset="d", **fields)

        while True:
            yield ask("claim", facts="f")
            yield ask("register", facts="f", index=b"i", shards=99)
            yield (lease := ask("lease", epoch=0))
            for consumed in (3, None):
                yield ask("ack", epoch=0, place=lease[1], generation=lease[3], consumed=consumed)
                yield ask("snapshot")

    def name(self):
        while True:
            peer, name = self.worker(self.dice.randrange(2)), self.dice.choice("abcd")
            for op in ("register", "names", "lookup"):
                yield self.ask(peer, "directory", op, name=name, value=self.calls)

    def change(self):
        while True:
            yield self.ask(self.agent, "actors", "add", roles=[role("x", 1, "one")], program=b"p")
            yield self.ask(self.agent, "actors", "members")
            peer = self.worker(self.dice.randrange(2))
            yield self.ask(self.agent, "actors", "exited", peer=peer, seen=1.0, **KILLED)
            yield self.ask(self.agent, "actors", "status")

    def play(self):
        for move in range(MOVES + 1):
            for _ in range(self.dice.randint(20, 50)):
                next(self.dice.choices(self.programs, [4, 2, 2, 1, 1])[0])
            if move < MOVES:
                self.move()
        assert self.master.master.plane.dump() == self.twin.plane.dump()
        return self.seen


def test_every_machine_goes_on_under_the_next_masters():
    seen = sum((Job(seed).play() for seed in range(5)), Counter())
    assert seen.keys() >= {"committed", "latest", "ack", "lookup", "add", "exited"}


MUTANTS = {
    "additions": (Actors.load, "(state)", '(state | {"additions": 0})'),
    "names": (NameDirectory.load, 'state["names"]', "{}"),
    "open saves": (Commits.load, "some.items()", "()"),
    "the latest save": (Commits.load, 'state["latest"]', "None"),
    "leases": (Ledger.load, "**dataset", '**dataset | {"open": {0: {}}}'),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_it_is_noticed_if_a_copy_lacks(name, monkeypatch):
    function, *change = MUTANTS[name]
    monkeypatch.setattr(function, "__code__", mutated(function, *change))
    with pytest.raises(AssertionError):
        [Job(seed).play() for seed in range(5)]
