"""Drive the state machine for weights by hand, as the workers of a job would."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from runtime.control.events import MemberChanged
from runtime.control.packing import unpack
from runtime.control.state_machine import CallId, Effect, Fail, Reply, WaitReason
from runtime.errors import RuntimeFault
from runtime.weights.control import messages
from runtime.weights.control.messages import AttemptReport, Participant, WeightSource
from runtime.weights.control.name_runs import shorten_names
from runtime.weights.control.sender_lists import KnownSenders, complete_group
from runtime.weights.control.state_machine import WeightUpdates

NAME = "policy"
WAITING = "waiting"
"""The `Question.answer` of a request that has none yet."""


class Question:
    """A request that has been sent."""

    def __init__(self, call: CallId) -> None:
        self.call = call
        self.answer: Any = WAITING
        """What the state machine has answered, or the error with which it has refused."""


class Rig:
    """A job with these roles and sizes. Each worker has a host of its own, unless `hosts` says."""

    def __init__(self, **sizes: int) -> None:
        self.machine = WeightUpdates()
        self.now = 0.0
        self.layout_digest = "digest"
        self.hosts: dict[str, str] = {}
        self.roles: dict[str, tuple[str, ...]] = {}
        self.peers: dict[str, str] = {}
        self._open_questions: dict[CallId, Question] = {}
        self._known_senders = defaultdict[str, KnownSenders](KnownSenders)
        self._orders: dict[str, messages.UpdateOrder] = {}
        self._count = 0
        for role, size in sizes.items():
            self.add_role(role, size)

    # -- the job ----------------------------------------------------------------------------------

    def add_role(self, role: str, size: int) -> None:
        self.roles[role] = tuple(f"{role}-{rank}" for rank in range(size))
        for worker in self.roles[role]:
            self.start(worker)

    def start(self, worker: str) -> None:
        self.peers[worker] = f"{worker}.{self._draw_number()}"
        self.set_state(worker, "running")

    def kill(self, worker: str, *, for_good: bool = False) -> None:
        self._record(self.machine.handle_loss(self.peers[worker], "SIGKILL", self.now))
        self.set_state(worker, "failed" if for_good else "restarting", "SIGKILL")

    def restart(self, *workers: str) -> None:
        for worker in workers:
            self.kill(worker)
        for worker in workers:
            self.start(worker)

    def set_state(self, worker: str, state: str, cause: str = "", **more: Any) -> None:
        role = worker.rpartition("-")[0]
        is_gone = state in ("failed", "exited")
        peer = self.peers.get(worker, "")
        event = MemberChanged(worker, role, state, peer, is_gone, cause, **more)
        self._record(self.machine.handle_event(event, self.now))

    def advance(self, seconds: float) -> None:
        self.now += seconds
        deadline = self.machine.get_deadline()
        if deadline is not None and deadline <= self.now:
            self._record(self.machine.tick(self.now))

    # -- any request ------------------------------------------------------------------------------

    def ask(self, worker: str, request: Any) -> Question:
        question = Question(CallId(self.peers[worker], self._draw_number()))
        self._open_questions[question.call] = question
        try:
            effects = self.machine.handle(request, question.call, self.now)
        except RuntimeFault as error:
            effects = [Fail(question.call, error)]
        self._record(effects)
        return question

    def cancel(self, question: Question) -> None:
        del self._open_questions[question.call]
        self._record(self.machine.cancel(question.call, self.now))

    def explain(self, question: Question) -> WaitReason:
        reason = self.machine.explain_wait(question.call)
        assert reason is not None, question.answer
        return reason

    def describe(self, worker: str) -> Participant:
        host = self.hosts.get(worker, f"host of {worker}")
        return Participant(self.peers[worker], "address", host, worker.rpartition("-")[0])

    def make_source(self, worker: str) -> WeightSource:
        return WeightSource(self.describe(worker), self._draw_number(), self.layout_digest)

    # -- senders ----------------------------------------------------------------------------------

    def announce(self, worker: str, version: int, senders: tuple[str, ...] = ()) -> Question:
        senders = shorten_names(senders or self.roles[worker.rpartition("-")[0]])
        request = messages.AnnounceVersion(NAME, version, self.make_source(worker), senders)
        return self.ask(worker, request)

    def publish(self, version: int, role: str = "trainer") -> None:
        for worker in self.roles[role]:
            assert self.announce(worker, version).answer > 0

    def wait_for_delivery(self, worker: str = "trainer-0", role: str = "rollout") -> Question:
        return self.ask(worker, messages.WaitForDelivery(NAME, (role,)))

    def get_newest(self) -> int | None:
        return self.ask(next(iter(self.peers)), messages.GetNewestVersion(NAME)).answer

    def is_up_to_date(self, held: int) -> bool:
        return self.ask("rollout-0", messages.IsUpToDate(NAME, held)).answer

    # -- receivers --------------------------------------------------------------------------------

    def begin(
        self, worker: str, replica: tuple[str, ...] = (), layout: str = "whole", **fields: Any
    ) -> Question:
        receiver = self.describe(worker)
        request = messages.BeginUpdate(NAME, receiver, replica or (worker,), layout, **fields)
        request.known_senders = self._known_senders[receiver.peer].digest
        return self.ask(worker, request)

    def begin_all(self, replica: tuple[str, ...], **fields: Any) -> list[Question]:
        return [self.begin(worker, replica, **fields) for worker in replica]

    def pin(self, worker: str, attempt: int, **fields: Any) -> Question:
        return self.ask(worker, messages.ReportPinned(NAME, attempt, AttemptReport(), **fields))

    def confirm(self, worker: str, attempt: int, *, share: bool = True) -> Question:
        shared = self.make_source(worker) if share else None
        return self.ask(worker, messages.ConfirmUpdate(NAME, attempt, AttemptReport(), 10, shared))

    def fail(self, worker: str, attempt: int, outcome: Any = "retry", **fields: Any) -> Question:
        report = AttemptReport(outcome, "it broke", **fields)
        return self.ask(worker, messages.ConfirmUpdate(NAME, attempt, report))

    def finish(self, replica: tuple[str, ...], attempt: int, *, share: bool = True) -> None:
        for worker in replica:
            self.pin(worker, attempt)
        confirmations = [self.confirm(worker, attempt, share=share) for worker in replica]
        assert [question.answer for question in confirmations] == [AttemptReport()] * len(replica)

    def update(self, *replica: str, share: bool = True, **fields: Any) -> messages.UpdateOrder:
        """Lead a replica through a whole update, and return the order of its first rank."""
        order = self.begin_all(replica, **fields)[0].answer
        self.finish(replica, order.attempt, share=share)
        return order

    def _draw_number(self) -> int:
        self._count += 1
        return self._count

    def _record(self, effects: list[Effect]) -> None:
        for effect in effects:
            assert isinstance(effect, Reply | Fail)
            question = self._open_questions.pop(effect.call)
            is_reply = isinstance(effect, Reply)
            question.answer = self._complete(effect) if is_reply else effect.error

    def _complete(self, reply: Reply) -> Any:
        """Fill in an answer, as the worker that gets it does."""
        peer = reply.call.client
        match reply.value:
            case messages.UpdateOrder() as order:
                self._orders[peer] = self._known_senders[peer].complete_order(order)
                return self._orders[peer]
            case messages.TransferOrder() as order:
                group = complete_group(order, self._orders[peer])
                return messages.TransferOrder(order.report, group)
            case bytes() as packed:
                return unpack(packed, list[messages.ReplicaDelivery])
        return reply.value


def list_source_workers(order: messages.UpdateOrder) -> list[str]:
    """Return the workers from which an order says to fetch."""
    return [source.participant.peer.rpartition(".")[0] for source in order.sources]
