"""Simulate senders and receivers of weights under faults, from a seed."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgpack
import pytest

from runtime.base.messages import decode_answer, encode
from runtime.calls.discovery.directory import get_actor_name
from runtime.control.events import MemberChanged
from runtime.control.packing import unpack
from runtime.control.state_machine import CallId, Effect, Reply
from runtime.weights.control import messages, orders, publications, sources
from runtime.weights.control.messages import AttemptReport, Participant, UpdateOrder, WeightSource
from runtime.weights.control.name_runs import shorten_names
from runtime.weights.control.sender_lists import KnownSenders, complete_group
from runtime.weights.control.state_machine import WeightUpdates

NAME = "policy"
MIN_VERSION = 2
"""The `min_version` that ranks sometimes pass."""
STEPS_WITH_FAULTS = 700
MAX_STEPS_TO_SETTLE = 20_000

Program = Generator[Any, Any, Any]


class Cancelled(Exception):
    """The user has given up the request that a process waits for."""


class Publish(NamedTuple):
    """One call of `publish` in all senders. Copies of equal publishes belong together."""

    start: int
    index: int
    version: int


@dataclass
class Process:
    worker: str
    participant: Participant
    program: Program = field(init=False)
    request: Any = None
    """The request that is on its way, or waits for its answer."""
    call: CallId | None = None
    """Set once the request has reached the state machine."""
    answer: Any = None
    thaws_at: float = 0.0
    content: Publish | None = None
    """What a sender's copy or a rank's tensors hold."""
    copy: int = 0
    """The number under which the content can be pinned, or 0 if it cannot."""
    held: int = 0
    is_done: bool = False


class World:
    may_follow = False
    host_count = 4

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        self.machine = WeightUpdates()
        self.now = 0.0
        self.has_faults = True
        self.numbers = itertools.count(1)
        self.processes: dict[str, Process] = {}
        self.down: dict[str, None] = {}
        """The receivers that wait for their restart."""
        self.publish_by_copy: dict[int, Publish] = {}
        self.publish_by_publication: dict[int, Publish] = {}
        self.members_by_group: dict[str, tuple[Participant, ...]] = {}
        self.open_groups: dict[str, str] = {}
        self.whole_ranks = Counter[int]()
        """By attempt, how many ranks have got all their pieces."""
        self.latest_confirmed: dict[tuple[str, ...], Publish] = {}
        self.publishes: list[Publish] = []
        """What the present senders publish. The fastest of them appends to it."""
        self.announcements = Counter[Publish]()
        self.newest_complete = Publish(0, 0, 0)
        """The last publish that all its senders have announced while all of them lived."""
        self.start_number = 0
        self.senders: tuple[str, ...] = ()
        self.seen = Counter[str]()

        size = self.random.randint(1, 3)
        workers = [f"rollout-{rank}" for rank in range(size * self.random.randint(1, 5))]
        self.replica_by_worker = {
            worker: tuple(workers[rank - rank % size :][:size])
            for rank, worker in enumerate(workers)
        }
        for worker in workers:
            self.start(worker)
        self.restart_senders()

    # -- the programs -----------------------------------------------------------------------------

    def send(self, me: Process) -> Program:
        for index in itertools.count():
            while index == len(self.publishes):
                if self.has_faults and self.random.random() < 0.1:
                    self.plan_publish()
                me.is_done = index == len(self.publishes)
                yield None
            me.is_done = False
            me.copy = 0
            yield None
            source = self.hold(me, self.publishes[index])
            runs = shorten_names(self.senders)
            yield messages.AnnounceVersion(NAME, me.content.version, source, runs)

            choice = self.random.random()
            if choice < 0.3:
                yield from self.wait_for_delivery(source)
            if choice < 0.1 and self.has_faults:
                me.copy = 0
                yield messages.WithdrawCopy(NAME)

    def wait_for_delivery(self, source: WeightSource) -> Program:
        try:
            answer = yield messages.WaitForDelivery(NAME, ("rollout",))
        except Cancelled:
            return
        outcomes = unpack(answer, list[messages.ReplicaDelivery])
        workers = [worker for outcome in outcomes for worker in outcome.workers]
        assert sorted(workers) == sorted(self.replica_by_worker)
        published = self.publish_by_copy[source.copy]
        for outcome in outcomes:
            self.seen["failed delivery" if outcome.failure else "delivery"] += 1
            if not outcome.failure:
                assert self.latest_confirmed[outcome.workers] >= published

    def receive(self, me: Process) -> Program:
        replica = self.replica_by_worker[me.worker]
        # Every third replica has layouts of its own kind.
        layout = f"{replica.index(me.worker)}, {int(replica[0][-1]) % 3 == 2}"
        known_senders = KnownSenders()
        while True:
            min_version = MIN_VERSION if self.random.random() < 0.05 else None
            request = messages.BeginUpdate(NAME, me.participant, replica, layout)
            request.min_version = min_version
            request.known_senders = known_senders.digest
            request.may_follow = self.may_follow
            if me.held:
                request.held = me.held
                request.held_version = me.content.version
            order = None
            oldest_allowed = self.newest_complete
            try:
                order = yield request
                if order is None:
                    assert me.held
                    assert me.content.version >= (min_version or 0)
                    assert me.content >= oldest_allowed, "a replica keeps outdated weights"
                    self.seen["kept"] += 1
                else:
                    assert order.version >= (min_version or 0)
                    order = known_senders.complete_order(order)
                    assert self.publish_by_copy[order.sources[0].copy] >= oldest_allowed
                    yield from self.fetch(me, order)
            except Cancelled:
                attempt = 0 if order is None else order.attempt
                yield messages.ConfirmUpdate(NAME, attempt, AttemptReport("retry", "given up"))
            if self.has_faults and self.random.random() < 0.02:
                me.held = me.copy = 0
                yield messages.CloseReceiver(NAME)

    def fetch(self, me: Process, order: UpdateOrder) -> Program:
        contents = {self.publish_by_copy[source.copy] for source in order.sources}
        assert len(contents) == 1, "a publication mixes publishes"
        content = contents.pop()
        assert content.version == order.version
        assert self.publish_by_publication.setdefault(order.publication, content) == content
        self.seen["from peer replica" if order.is_from_peer_replica else "from senders"] += 1

        me.copy = 0
        report = self.check_sources(order)
        runs = shorten_names(get_actor_name(source.participant.peer) for source in order.sources)
        open_group = self.open_groups.get(me.participant.peer, "")
        transfer = yield messages.ReportPinned(NAME, order.attempt, report, runs, open_group)
        if transfer.report.outcome != "ok":
            return
        group = complete_group(transfer, order)
        assert all(source.participant in group.members for source in order.sources)
        assert me.participant in group.members
        assert self.members_by_group.setdefault(group.id, group.members) == group.members
        self.seen["reused group"] += group.id == open_group
        self.open_groups[me.participant.peer] = group.id

        me.held = 0
        me.content = None
        yield messages.ReportProgress(NAME, order.attempt)
        report = self.check_sources(order)
        shared = self.hold(me, content) if report.outcome == "ok" else None
        if shared is not None:
            self.whole_ranks[order.attempt] += 1
        answer = yield messages.ConfirmUpdate(NAME, order.attempt, report, 1, shared)
        if answer.outcome == "ok":
            me.held = order.publication

    def hold(self, me: Process, content: Publish) -> WeightSource:
        me.content = content
        me.copy = next(self.numbers)
        self.publish_by_copy[me.copy] = content
        return WeightSource(me.participant, me.copy, "digest")

    def check_sources(self, order: UpdateOrder) -> AttemptReport:
        for source in order.sources:
            peer = source.participant.peer
            process = self.processes.get(peer.rpartition(".")[0])
            if process is None or process.copy != source.copy:
                return AttemptReport("retry", "the copy is gone", (peer,))
        if self.has_faults and self.random.random() < 0.05:
            return AttemptReport(self.random.choice(["retry", "refused"]), "it broke")
        return AttemptReport()

    def plan_publish(self, lowest_version: int = 0) -> None:
        """Add a publish whose version mostly counts up, but may be repeated or go back."""
        previous = self.publishes[-1].version if self.publishes else 0
        version = max(lowest_version, previous + self.random.choice([1, 1, 0, 0, -1]))
        self.publishes.append(Publish(self.start_number, len(self.publishes), version))

    # -- the job ----------------------------------------------------------------------------------

    def start(self, worker: str) -> None:
        role = worker.rpartition("-")[0]
        peer = f"{worker}.{next(self.numbers)}"
        host = f"host {self.random.randrange(self.host_count)}"
        process = Process(worker, Participant(peer, "address", host, role))
        process.program = self.send(process) if role == "trainer" else self.receive(process)
        self.processes[worker] = process
        self.report_state(worker, "running", peer)

    def kill(self, worker: str) -> None:
        peer = self.processes.pop(worker).participant.peer
        if self.random.random() < 0.8:
            self.perform(self.machine.handle_loss(peer, "SIGKILL", self.now))
        self.report_state(worker, "restarting", peer)

    def report_state(self, worker: str, state: str, peer: str) -> None:
        event = MemberChanged(worker, worker.rpartition("-")[0], state, peer, gone=False)
        self.perform(self.machine.handle_event(event, self.now))

    def restart_senders(self) -> None:
        """Start the trainers again as a gang, perhaps of another size, and from version 0."""
        earlier = self.senders
        for worker in self.random.sample(earlier, len(earlier)):
            self.kill(worker)
            # The survivors go on for a moment.
            for _ in range(self.random.randrange(10)):
                self.run_one_process()
        self.start_number = next(self.numbers)
        self.publishes = []
        self.senders = tuple(f"trainer-{rank}" for rank in range(self.random.randint(1, 3)))
        for worker in self.senders:
            self.start(worker)
        for worker in earlier[len(self.senders) :]:
            self.report_state(worker, "removed", "")

    # -- running ----------------------------------------------------------------------------------

    def step(self) -> None:
        self.now += 0.1
        deadline = self.machine.get_deadline()
        if deadline is not None and deadline <= self.now:
            self.seen["stall"] += 1
            self.perform(self.machine.tick(self.now))
        if self.down and self.random.random() < 0.05:
            self.start(self.down.popitem()[0])
        if self.has_faults and self.random.random() < 0.04:
            self.inject_fault()
        self.run_one_process()

    def run_one_process(self) -> None:
        if not self.processes:
            return
        process = self.random.choice(list(self.processes.values()))
        if process.thaws_at > self.now or process.call is not None:
            return
        if process.request is None:
            process.request = process.program.send(process.answer)
            process.answer = None
            return
        request = process.request
        process.call = CallId(process.participant.peer, next(self.numbers))
        self.perform(self.machine.handle(request, process.call, self.now))
        if isinstance(request, messages.AnnounceVersion):
            self.note_announcement(process.content)

    def note_announcement(self, publish: Publish) -> None:
        self.announcements[publish] += 1
        are_all_alive = all(worker in self.processes for worker in self.senders)
        # A set that the senders have left too far behind never becomes a publication.
        may_be_forgotten = self.machine._weights[NAME].publications.forgotten is not None
        is_complete = self.announcements[publish] == len(self.senders)
        if are_all_alive and is_complete and not may_be_forgotten:
            self.newest_complete = publish

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            assert isinstance(effect, Reply), effect
            process = self.processes[effect.call.client.rpartition(".")[0]]
            assert process.call == effect.call
            process.answer = decode_answer(process.request, encode(effect.value))
            if process.answer == AttemptReport():
                replica = self.replica_by_worker[process.worker]
                whole_count = self.whole_ranks[process.request.attempt]
                assert whole_count == len(replica), "a replica confirms what it lacks"
                self.latest_confirmed[replica] = process.content
            process.request = process.call = None

    def inject_fault(self) -> None:
        process = self.random.choice(list(self.processes.values()))
        fault = self.random.choice(["kill", "freeze", "cancel", "cancel", "new master"])
        if fault == "new master":
            self.replace_master()
        elif fault == "freeze":
            process.thaws_at = self.now + self.random.choice([1, 40])
            self.now += self.random.choice([0, 31])
        elif fault == "cancel":
            self.cancel(process)
        elif process.worker in self.senders:
            self.restart_senders()
        else:
            self.kill(process.worker)
            self.down[process.worker] = None

    def cancel(self, process: Process) -> None:
        """Give up a waiting request, or one whose order has been sent but not read."""
        if process.call is not None:
            call = process.call
            process.call = None
            self.perform(self.machine.cancel(call, self.now))
        elif not isinstance(process.answer, UpdateOrder):
            return
        process.answer = None
        process.request = process.program.throw(Cancelled())

    def replace_master(self) -> None:
        packed = msgpack.packb(self.machine.dump())
        self.machine = WeightUpdates()
        self.machine.load(msgpack.unpackb(packed))
        assert msgpack.packb(self.machine.dump()) == packed

    # -- checks -----------------------------------------------------------------------------------

    def check_waits(self) -> None:
        """Check that each wait can be explained, and that none goes on for want of a look at it."""
        for process in self.processes.values():
            if process.call is not None:
                reason = self.machine.explain_wait(process.call)
                assert reason.awaited.what == process.request.describe_wait().what
                assert reason.awaited.on or "nobody has published" in reason.why, reason.why
        for weights in self.machine._weights.values():
            assert orders.give_orders(weights, self.machine._roster, weights.needs, self.now) == []

    def has_settled(self) -> bool:
        ranks = [self.processes.get(worker) for worker in self.replica_by_worker]
        if not all(rank and rank.held and rank.content == self.publishes[-1] for rank in ranks):
            return False
        return all(self.processes[worker].is_done for worker in self.senders)


def simulate(seed: int) -> Counter[str]:
    return run_world(World(seed))


def run_world(world: World) -> Counter[str]:
    """Run one world until it has settled after its faults, and return what has happened in it."""
    for step in range(STEPS_WITH_FAULTS):
        world.step()
        if step % 5 == 0:
            world.check_waits()

    world.has_faults = False
    world.plan_publish(lowest_version=MIN_VERSION)
    for _ in range(MAX_STEPS_TO_SETTLE):
        world.step()
        if world.has_settled():
            return world.seen
    raise AssertionError(f"seed {world.seed}: not every replica has reached the newest version")


@pytest.fixture(autouse=True)
def lower_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the limits so low that a small job reaches them."""
    monkeypatch.setattr(sources, "MAX_GROUPS_AT_SENDERS", 1)
    monkeypatch.setattr(sources, "MAX_PULLS_PER_PEER_REPLICA", 1)
    monkeypatch.setattr(publications, "MAX_OPEN_SETS", 2)
