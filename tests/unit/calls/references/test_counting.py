"""The counting of holders: by examples, and under random orders of messages and deaths."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.references.counting import (
    Effect,
    Holder,
    Keep,
    LetGo,
    Reference,
    ReferenceCounter,
    Register,
    Release,
    SendReceipt,
)
from tests.support.work_counters import LineCounter

OWNER = PeerAddress("owner", "somewhere")


def test_the_receipt_waits_for_the_owner_also_when_the_future_comes_a_second_time() -> None:
    counter = ReferenceCounter("me")
    references = [Reference("x", OWNER)]
    assert counter.receive("link", 7, references) == [Keep("x"), Register(OWNER, 1, ["x"])]
    assert counter.receive("link", 8, references) == []
    assert counter.confirm(1) == [LetGo("x"), SendReceipt("link", 7), SendReceipt("link", 8)]
    assert counter.receive("link", 9, references) == [SendReceipt("link", 9)]
    assert counter.drop(["x"]) == [Release(OWNER, {"x": 1})]


def test_a_future_that_comes_home_needs_no_registration() -> None:
    counter = ReferenceCounter(OWNER.peer)
    assert counter.receive("link", 1, [Reference("x", OWNER)]) == [SendReceipt("link", 1)]
    assert counter.drop(["x"]) == []


def test_a_late_release_does_not_undo_a_newer_registration() -> None:
    counter = ReferenceCounter(OWNER.peer)
    assert counter.add_holder("x", Holder("other", 1)) == [Keep("x")]
    assert counter.add_holder("x", Holder("other", 2)) == []
    assert counter.remove_holder("x", Holder("other", 1)) == []
    assert counter.remove_holder("x", Holder("other", 1)) == []
    assert counter.is_needed
    assert counter.remove_holder("x", Holder("other", 2)) == [LetGo("x")]
    assert not counter.is_needed


def test_the_death_of_all_borrowers_costs_linear_work() -> None:
    def count_lines(size: int) -> int:
        counter = ReferenceCounter(OWNER.peer)
        peers = [f"w-{rank}" for rank in range(size)]
        for peer in peers:
            counter.add_holder("shared", Holder(peer, 1))
            counter.add_holder(f"only for {peer}", Holder(peer, 2))
        with LineCounter() as lines:
            for peer in peers:
                counter.forget_peer(peer)
        assert not counter.is_needed
        assert not counter._loans_by_peer
        return lines.count

    assert count_lines(320) < 10.3 * count_lines(32)


class Process:
    """A counter, and the futures that the program and the runtime of its process refer to."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.counter = ReferenceCounter(peer)
        self.used: dict[str, Reference] = {}
        self.kept: set[str] = set()
        self.existing: set[str] = set()
        """The futures that have not been collected. An owner's value lasts as long."""


class Job:
    """Processes whose messages arrive in any order. A link is named by its receiver."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.processes = {f"p{number}": Process(f"p{number}") for number in range(4)}
        self.messages: list[tuple[str | None, Callable[[], None]]] = []
        """Each with the process whose death discards it, if any, and with its handler."""
        self.recently_dead: list[str] = []
        self.names = (f"n{number}" for number in range(10**6))

    def step(self) -> None:
        process = self.random.choice(list(self.processes.values()))
        actions = [self.put, self.hand_over, self.forget, self.collect, self.deliver, self.kill]
        [action] = self.random.choices(actions, weights=[1, 6, 4, 6, 14, 0.3])
        action(process)
        self.check_that_used_values_exist()

    def put(self, process: Process) -> None:
        future_id = next(self.names)
        process.used[future_id] = Reference(future_id, PeerAddress(process.peer, ""))
        process.existing.add(future_id)

    def hand_over(self, sender: Process) -> None:
        references = self.random.sample(list(sender.used.values()), min(2, len(sender.used)))
        receiver = self.random.choice(list(self.processes.values()))
        future_ids = [reference.id for reference in references]
        number, effects = sender.counter.begin_hand_over(receiver.peer, future_ids)
        self.apply(sender, effects)

        def arrive() -> None:
            receiver.used.update({reference.id: reference for reference in references})
            receiver.existing.update(future_ids)
            self.apply(receiver, receiver.counter.receive(sender.peer, number, references))

        self.messages.append((receiver.peer, arrive))

    def forget(self, process: Process) -> None:
        if process.used:
            del process.used[self.random.choice(list(process.used))]

    def collect(self, process: Process) -> None:
        unused = sorted(process.existing - process.used.keys() - process.kept)
        process.existing.difference_update(unused)
        self.apply(process, process.counter.drop(unused))

    def deliver(self, _: object = None) -> None:
        if self.messages:
            receiver, handle = self.messages.pop(self.random.randrange(len(self.messages)))
            if receiver is None or receiver in self.processes:
                handle()
        else:
            self.end_release_delay()

    def kill(self, process: Process) -> None:
        del self.processes[process.peer]
        self.recently_dead.append(process.peer)
        successor = Process(next(self.names))
        self.processes[successor.peer] = successor

    def end_release_delay(self) -> None:
        """Forget the dead. The delay is assumed to outlast the messages that were under way."""
        for peer in self.recently_dead:
            for process in self.processes.values():
                self.apply(process, process.counter.forget_peer(peer))
                self.apply(process, process.counter.forget_link(peer))
        self.recently_dead.clear()

    def apply(self, process: Process, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Keep(future_id):
                    assert future_id in process.existing
                    process.kept.add(future_id)
                case LetGo(future_id):
                    process.kept.remove(future_id)
                case Register():
                    self.messages.append((None, partial(self.register, process, effect)))
                case Release(owner):
                    self.messages.append((owner.peer, partial(self.release, process, effect)))
                case SendReceipt(sender, number):
                    handle = partial(self.take_receipt, str(sender), process.peer, number)
                    self.messages.append((str(sender), handle))

    def register(self, borrower: Process, effect: Register) -> None:
        """Have the owner take a registration. If it is dead, the borrower learns that instead."""
        owner = self.processes.get(effect.owner.peer)
        for future_id in effect.future_ids:
            if owner is not None and future_id in owner.existing:
                holder = Holder(borrower.peer, effect.registration)
                self.apply(owner, owner.counter.add_holder(future_id, holder))

        def confirm() -> None:
            self.apply(borrower, borrower.counter.confirm(effect.registration))

        self.messages.append((borrower.peer, confirm))

    def release(self, borrower: Process, effect: Release) -> None:
        owner = self.processes[effect.owner.peer]
        for future_id, registration in effect.registrations.items():
            holder = Holder(borrower.peer, registration)
            self.apply(owner, owner.counter.remove_holder(future_id, holder))

    def take_receipt(self, sender: str, receiver: str, number: int) -> None:
        process = self.processes[sender]
        self.apply(process, process.counter.end_hand_over(receiver, number))

    def check_that_used_values_exist(self) -> None:
        for process in self.processes.values():
            for future_id, owner in process.used.values():
                if owner.peer in self.processes:
                    assert future_id in self.processes[owner.peer].existing, "freed too early"

    def drop_everything(self) -> None:
        while True:
            for process in self.processes.values():
                process.used.clear()
                self.collect(process)
            if not self.messages and not self.recently_dead:
                return
            self.deliver()


def test_no_order_of_events_frees_a_value_too_early_or_leaves_one_held() -> None:
    for seed in range(100):
        job = Job(seed)
        for _ in range(400):
            job.step()
        job.drop_everything()
        for process in job.processes.values():
            assert not process.existing, f"seed {seed}"
            assert not process.counter.is_needed, f"seed {seed}"
