"""A job whose agents run real replicas, while hosts join and depart and masters lose their power.

Beside the replicas runs a twin: one master that is never copied. They must always decide alike.
The network is perfect here; `tests/unit/control/test_replica.py` has its faults.
"""

import random
from collections import Counter, defaultdict, deque

from runtime.base.messages import decode, encode
from runtime.control.events import MasterElected, VotersChanged
from runtime.control.master import Master
from runtime.control.messages import Envelope
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.replica import Replica
from runtime.control.replica_messages import ReplicaMessage
from runtime.control.state_machine import CallId, Emit, Fail, Reply, Send
from runtime.errors import RuntimeFault
from runtime.status.records import JobHost
from tests.unit.control.rig import KILLED, role

FIRST_HOSTS = ["h0", "h1", "h2", "h3"]
_ELECTION_S = 3.0
_MOVES = 6


def get_node(agent):
    """Return the number of an agent's host."""
    return int(agent.removeprefix("@agent-").removesuffix(".0"))


def _make_master():
    return Master(ControlPlane(build_state_machines("driver")), 1e5)


def _make_comparable(effects):
    """Leave out what replication adds, and make errors equal that say the same."""
    comparable = []
    for effect in effects:
        if isinstance(effect, Fail):
            comparable.append((effect.call, repr(effect.error)))
        elif not (
            isinstance(effect, Emit) and isinstance(effect.event, MasterElected | VotersChanged)
        ):
            comparable.append(effect)
    return comparable


class ReplicatedJob:
    """One schedule, which its seed decides."""

    def __init__(self, seed):
        self._random = random.Random(seed)
        self._now = 0.0
        self._calls = 0
        self._twin = _make_master()
        self._replicas = {}
        """Those of the living agents, by their names."""
        self.hosts = []
        """The names of all hosts that there ever were, by their numbers."""
        self.events = defaultdict(list)
        """What each host's replica has told its agent."""
        self.seen = Counter()

        for host in FIRST_HOSTS:
            self._add_replica(host)
        self._master = next(iter(self._replicas.values()))
        begin = {
            "nodes": [{"name": host} for host in FIRST_HOSTS],
            "roles": [role("w", 2, "one", 99)],
            "settings": {},
        }
        for number, agent in enumerate(self._replicas):
            op = "agent" if number else "begin"
            self._ask(agent, "membership", op, node=number, address="a", **begin)
        self._programs = [self._save(), self._read(0), self._read(1), self._name(), self._change()]
        self._wait(1.0)

    def play(self):
        for _ in range(_MOVES):
            self._work()
            # Three hosts must be left after the master's loss, or it is the last that can move.
            while len(self._replicas) < 4 or self._random.random() < 0.3:
                self._join()
            if len(self._replicas) > 4 and self._random.random() < 0.7:
                self._depart()
            self._work()
            self._move_master()
        self._work()
        assert self._master.master.plane.dump() == self._twin.plane.dump()
        return self

    @property
    def master_host(self):
        return self._get_host(self._master.me)

    def list_living_hosts(self):
        return [self._get_host(agent) for agent in self._replicas]

    # -- hosts --------------------------------------------------------------------------------

    def _add_replica(self, host):
        agent = f"@agent-{len(self.hosts)}.0"
        is_first = not self.hosts
        self.hosts.append(host)
        self._replicas[agent] = Replica(agent, _make_master(), _ELECTION_S, first=is_first)
        return agent

    def _get_host(self, agent):
        return self.hosts[get_node(agent)]

    def _join(self):
        host = f"h{len(self.hosts)}"
        agent = self._add_replica(host)
        node = {"name": host, "record": JobHost(host, "/logs")._asdict()}
        assert self._ask(agent, "membership", "agent", joins=node, address="a") is not None
        self.seen["a host joins"] += 1
        self._wait(1.0)

    def _depart(self):
        """Let a host other than the master's leave. It may be a voter."""
        agent = self._random.choice([agent for agent in self._replicas if agent != self._master.me])
        self.seen["a voter departs"] += agent in self._master.voters
        del self._replicas[agent]
        self._tell_both("handle_loss", agent, "it has left")
        self._wait(1.0)

    def _move_master(self):
        old = self._replicas.pop(self._master.me)
        self._wait(_ELECTION_S + 1)
        (self._master,) = (replica for replica in self._replicas.values() if replica.leader)
        self._ask(self._master.me, "membership", "moved")
        self._tell_both("handle_loss", old.me, "no power")
        self._wait(1.0)
        for voter in self._master.voters:
            assert self._replicas[voter].master.plane.dump() == self._twin.plane.dump()
        self.seen["a host that joined is master"] += self.master_host not in FIRST_HOSTS

    # -- messages and time --------------------------------------------------------------------

    def _deliver(self, sender, effects):
        """Carry the messages between replicas until none is left, and return the other effects."""
        queue = deque((sender, effect) for effect in effects)
        others = []
        while queue:
            sender, effect = queue.popleft()
            if isinstance(effect, Emit):
                self.events[self._get_host(sender)].append(encode(effect.event))
            if not isinstance(effect, Send):
                others.append(effect)
            elif effect.peer in self._replicas:
                message = decode(encode(effect.message), ReplicaMessage)
                answers = self._replicas[effect.peer].receive(message, self._now)
                queue += [(effect.peer, answer) for answer in answers]
        return others

    def _wait(self, seconds):
        for _ in range(int(seconds * 4)):
            self._now += 0.25
            for replica in self._replicas.values():
                due = replica.get_deadline()
                if due is not None and due <= self._now:
                    self._deliver(replica.me, replica.tick(self._now))

    def _tell_both(self, method, *arguments):
        """Call a method of the master and of its twin, and compare what they decide."""
        decided = getattr(self._master, method)(*arguments, self._now)
        effects = self._deliver(self._master.me, decided)
        expected = getattr(self._twin, method)(
            *arguments, self._now + self._master._log_time_offset
        )
        assert _make_comparable(effects) == _make_comparable(expected)
        return effects

    def _ask(self, client, machine, op, **fields):
        """Return the answer.

        It is None for an error, and for a question that would have to wait.
        """
        self._calls += 1
        call = CallId(client, self._calls)
        command = Envelope(machine, {"op": op, **fields}, open=[])
        for effect in self._tell_both("handle", command, call):
            if isinstance(effect, Reply) and effect.call == call:
                self.seen[op] += 1
                return effect.value
            if isinstance(effect, Fail) and effect.call == call:
                assert isinstance(effect.error, RuntimeFault), effect
                return None
        self._tell_both("cancel", call)
        return None

    # -- what the job's processes do; each is a generator that asks once at each step -----------

    def _work(self):
        for _ in range(self._random.randint(10, 25)):
            (program,) = self._random.choices(self._programs, [4, 2, 2, 1, 1])
            next(program)

    def _get_worker(self, rank):
        return self._twin.plane.state_machines["membership"]._job.find_actor(f"w-{rank}").peer

    def _get_newest_agent(self):
        return next(reversed(self._replicas))

    def _save(self):
        for step in range(999):
            agent = self._get_newest_agent()
            about = {"path": "p", "role": "w", "world": 2, "step": step, "name": "w-0"}
            about |= {"token": str(step), "metadata": "m"}
            for op in ("begin", "offer", "share", "latest", "written", "committed", "outcome"):
                for rank in (0, 1):
                    blobs = {"own": [f"b{rank}", 9], "same": ["s", 5]}
                    yield self._ask(agent, "commits", op, rank=rank, blobs=blobs, **about)

    def _read(self, rank):
        def ask(op, **fields):
            return self._ask(self._get_worker(rank), "shard_leases", op, dataset="d", **fields)

        while True:
            yield ask("claim", facts="f")
            yield ask("register", facts="f", index=b"i", shards=99)
            lease = ask("lease", epoch=0)
            yield lease
            for consumed in (3, None):
                yield ask("ack", epoch=0, place=lease[1], generation=lease[3], consumed=consumed)
                yield ask("snapshot")

    def _name(self):
        while True:
            worker = self._get_worker(self._random.randrange(2))
            name = self._random.choice("abcd")
            for op in ("register", "names", "lookup"):
                yield self._ask(worker, "directory", op, name=name, value=self._calls)

    def _change(self):
        def ask(op, **fields):
            return self._ask(self._get_newest_agent(), "membership", op, **fields)

        while True:
            yield ask("add", roles=[role("x", 1, "one")], program=b"p")
            yield ask("members")
            yield ask("exited", peer=self._get_worker(self._random.randrange(2)), **KILLED)
            yield ask("status")
