"""Play seeded kills, resizes and rollbacks with the real cursors. SIM_RUNS=n plays more."""

import os
import random
from collections import defaultdict, deque
from itertools import count, islice

import msgpack
import pytest

from runtime.base.messages import decode_answer, encode
from runtime.calls.identity import RankIdentity
from runtime.control.shard_leases import state_machine
from runtime.control.shard_leases.messages import RegisterDataset
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import CallId, Later, decode_request
from runtime.coordinator.links import ControlLink
from runtime.datasets import leases, registry
from runtime.datasets.cursors import OrderedCursor, ReaderGroup
from runtime.datasets.file_source import FileSource
from runtime.datasets.index import Index
from runtime.datasets.leases import DynamicCursor
from runtime.datasets.registry import RegisteredDataset
from runtime.errors import MisuseError

PEERS = count()


def ask_ledger(ledger, request, peer):
    """Return the ledger's first effect for a request, which is checked as if it had travelled."""
    return ledger.handle(decode_request(ledger, encode(request)), CallId(peer, 0), 0)[0]


class Rank:
    """A process, which is its own link. It takes tasks ahead, as a loader does."""

    def __init__(self, run, rank, world):
        self.run = run
        self.rank = rank
        self.world = world
        self.peer = f"t-{rank}.{next(PEERS)}"
        self.dataset = RegisteredDataset("d", self, 1, 0, run.index)
        source = FileSource("d", run.index, 1)
        leases._finished_epochs.clear()  # A new process has finished none.
        self.cursor = (
            DynamicCursor(source, self.dataset, 0, True)
            if run.dynamic
            else OrderedCursor(source, 0, ReaderGroup(rank, world), False)
        )
        self.tasks = None
        self.ahead = deque()

    def ask(self, request):
        answer = ask_ledger(self.run.ledger, request, self.peer)
        # A rank that would have to wait comes back later instead.
        return isinstance(answer, Later) or decode_answer(request, encode(answer.value))

    def step(self):
        self.cursor.acknowledge()
        self.tasks = self.tasks or self.cursor.deal_tasks(self.run.size)
        self.ahead += islice(self.tasks, self.run.dice.randint(1, 3))
        if not self.ahead:
            self.tasks = None
            self.cursor.finish()
            return []
        task = self.ahead.popleft()
        self.cursor.mark = (task, task.end)
        order = self.run.index.make_order(task.epoch)
        runs = order.split_into_runs(task.start, task.end)
        return [
            (task.epoch, order.shards[place] * self.run.index.shard_size + n)
            for place, *ends in runs
            for n in range(*ends)
        ]


class Run:
    def __init__(self, seed):
        dice = self.dice = random.Random(seed)
        self.dynamic = seed % 2
        self.ledger = ShardLeases()
        self.index = Index(
            "text",
            [],
            [],
            "",
            {},
            "",
            dice.randint(1, 9),
            dice.choice([None, seed]),
            dice.randint(1, 50),
        )
        first = Rank(self, 0, 1)
        first.ask(RegisterDataset("d", facts="", index=b"", shards=self.index.shards))
        self.ranks = []
        self.saved = [(first.cursor.get_state(), [])]
        self.restart()

    def restart(self):
        """Restart from a checkpoint. Old processes that are not missed yet acknowledge later."""
        dice = self.dice
        old = self.ranks
        world = dice.randint(1, 4)
        (state, used) = dice.choice(self.saved[-2:])
        self.size = dice.randint(world, 9)
        self.used = list(used)
        self.ranks = [
            dice.choice([*old[rank : rank + self.dynamic], Rank(self, rank, world)])
            for rank in range(world)
        ]
        for rank in self.ranks:
            rank.cursor.load(state)
            rank.tasks = None
            rank.ahead = deque()
        self.step()
        for rank in (rank for rank in old if rank not in self.ranks):
            rank.cursor.release() if dice.random() < 0.5 else self.ledger.handle_loss(
                rank.peer, "SIGKILL", 0
            )

    def step(self):
        for rank in self.dice.choices(self.ranks, k=3) if self.dynamic else self.ranks:
            self.used += rank.step() if rank.cursor.epoch < 2 else []

    def save(self):
        states = [rank.cursor.get_state() for rank in self.ranks * 2][
            len(self.ranks) :
        ]  # twice: the barrier
        assert self.dynamic or states.count(states[0]) == len(states)
        self.saved.append((self.dice.choice(states), list(self.used)))
        dump = msgpack.packb(self.ledger.dump())
        self.ledger = ShardLeases()
        self.ledger.load(msgpack.unpackb(dump, strict_map_key=False))
        if self.dynamic and self.dice.random() < 0.3:  # one dies, and nobody rolls back
            self.ledger.handle_loss(self.ranks[0].peer, "SIGKILL", 0)
            self.ranks[0] = Rank(self, 0, len(self.ranks))

    def play(self):
        for turn in range(2000):
            if all(rank.cursor.epoch == 2 for rank in self.ranks):
                break
            self.dice.choices([self.step, self.save, self.restart], [12, 3, turn < 100])[0]()
        assert sorted(self.used) == [
            (epoch, n) for epoch in range(2) for n in range(self.index.total)
        ]


@pytest.mark.timeout(600)
def test_what_is_committed_has_each_sample_once_in_each_epoch():
    for seed in range(int(os.environ.get("SIM_RUNS", "500"))):
        Run(seed).play()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (state_machine, "_restore_lease_snapshot"),
        (ShardLeases, "handle_loss"),
        (DynamicCursor, "acknowledge"),
        (OrderedCursor, "load"),
    ],
)
def test_the_schedules_miss_each_mechanism(monkeypatch, owner, name):
    def nothing(*args, **more):
        return None

    nothing.__name__ = name
    monkeypatch.setattr(owner, name, nothing)
    with pytest.raises(AssertionError):
        test_what_is_committed_has_each_sample_once_in_each_epoch()


def test_ranks_must_agree_on_a_dataset_but_may_go_on_to_another_version(tmp_path, monkeypatch):
    (tmp_path / "a.txt").write_text("a\nb\n")
    ledger = ShardLeases()
    memories = defaultdict(dict)

    def register(peer, seed):
        link = ControlLink(RankIdentity(int(peer[2]), 2))
        link.ask = lambda request: ask_ledger(ledger, request, peer).value
        monkeypatch.setattr(registry, "get_link", lambda _: link)
        monkeypatch.setattr(registry, "_last_digest_by_dataset", memories[peer], raising=False)
        registry.DatasetRegistry().register("d", tmp_path, "text", shuffle=True, seed=seed)
        return registry.DatasetRegistry().statistics("d").version

    assert [register(peer, seed) for seed in (1, 2) for peer in ("t-0.a", "t-1.a")] == [1, 1, 2, 2]
    register("t-0.a", 3)
    with pytest.raises(MisuseError, match=r"ranks 0 and 1 .* the same seed"):
        register("t-1.a", 4)

    register("t-0.b", 5)
    ledger.handle_loss("t-0.b", "SIGKILL", 0)
    assert register("t-1.c", 6) == register("t-0.c", 6) == 5
