"""The program's `Lockstep` with the workers' gates, for what a real process group cannot show.

The workers only count collectives. Real ones are in `tests/integration/cluster/test_lockstep.py`.
"""

import functools
import queue
import threading
from logging.handlers import QueueHandler

import pytest

from runtime.cluster import lockstep
from runtime.cluster.calls import CallPart
from runtime.cluster.lockstep import find_ranks_ahead
from runtime.cluster.multi_future import MultiWorkerFuture
from runtime.cluster.step_gate import StepGate
from runtime.errors import WorkerFailureError
from tests.unit.cluster.support import PATIENCE_S

ALL = [0, 1, 2, 3]


class Member:
    """A worker behind a gate. `counts` is None if it has no process group."""

    def __init__(self, rank, counts):
        self.rank = rank
        self.counts = counts
        self.steps = []
        self.is_waiting = threading.Event()
        self.gate = threading.Event()

    def step(self, name, fails=(), waits=()):
        self.steps.append(name)
        if self.rank in fails:
            raise ValueError(name)
        if self.rank in waits:
            self.is_waiting.set()
            self.gate.wait(PATIENCE_S)
        return name


@pytest.fixture
def start(ranks):
    members = []

    def start(counts):
        for rank in ALL:
            member = Member(rank, counts)
            step_gate = StepGate(lambda _, member=member: member.counts)
            ranks.export(
                rank,
                {"step": step_gate.wrap("step", member.step), **step_gate.list_control_methods()},
            )
            members.append(member)
        ranks.caller.lockstep.reset(ALL)
        return members

    yield start
    for member in members:
        member.gate.set()


def send(ranks, name, to=ALL, **options):
    sent = ranks.caller.send("step", [CallPart(to, [name], options)])
    return MultiWorkerFuture("step", sent, to, give_up=lambda _: False)


def test_without_a_process_group_an_error_holds_nothing(ranks, start):
    start(counts=None)
    failing = send(ranks, "first", fails=[0], waits=[1])
    assert send(ranks, "second")[0].result(PATIENCE_S) == "second"
    ranks.caller.lockstep.decide_now()
    assert not ranks.caller.lockstep.fault
    assert isinstance(failing[0].exception(), WorkerFailureError)


def test_without_a_process_group_a_call_is_withdrawn_from_each_rank_that_has_it_queued(
    ranks, start
):
    members = start(counts=None)
    send(ranks, "first", waits=[1])
    second = send(ranks, "second")
    second[0].result(PATIENCE_S)
    assert second.cancel()
    ranks.count_calls()  # The workers have heard of it.
    members[1].gate.set()
    send(ranks, "third").result(PATIENCE_S)
    assert members[0].steps == ["first", "second", "third"]
    assert members[1].steps == ["first", "third"]


def test_a_failed_rank_holds_its_calls_until_a_slow_one_has_finished(ranks, start, monkeypatch):
    warnings = queue.SimpleQueue()
    monkeypatch.setattr(lockstep.log, "handlers", [QueueHandler(warnings)])
    members = start(counts={})
    failing = send(ranks, "first", fails=[0], waits=[1])
    second = send(ranks, "second")
    failing[0].exception(PATIENCE_S)
    second[2].result(PATIENCE_S)
    warning = warnings.get(timeout=PATIENCE_S).getMessage()
    assert "step() of policy has failed in rank [0], whose later calls wait" in warning
    ranks.count_calls()
    assert members[0].steps == ["first"]
    members[1].gate.set()
    assert second.result(PATIENCE_S) == ["second"] * 4


def test_an_error_in_a_call_to_one_rank_holds_nothing(ranks, start):
    start(counts={})
    send(ranks, "slow", to=[1, 2], waits=[1])
    assert send(ranks, "alone", to=[0], fails=[0])[0].exception(PATIENCE_S)
    assert send(ranks, "next", to=[0, 2]).result(PATIENCE_S) == ["next"] * 2


def test_a_rank_that_never_finishes_counts_as_stuck_when_a_restart_is_asked_for(ranks, start):
    start(counts={})
    failing = send(ranks, "first", fails=[0], waits=[1])
    second = send(ranks, "second")
    failing[0].exception(PATIENCE_S)
    while not ranks.caller.lockstep.fault:  # In these tests it gives the ranks only a moment.
        ranks.caller.lockstep.decide_now()
    with pytest.raises(WorkerFailureError, match=r"failed in rank 0 .* has not finished"):
        second.result(PATIENCE_S)
    with pytest.raises(WorkerFailureError, match="out of step"):
        failing.result(PATIENCE_S)


def test_only_ranks_of_the_same_process_group_are_compared():
    counts = {0: {"tp0": 1, "all": 2}, 1: {"tp0": 1, "all": 2}, 2: {"tp1": 5, "all": 2}}
    assert find_ranks_ahead(counts, failed=[0]) == []
    counts[1]["tp0"] = 2
    assert find_ranks_ahead(counts, failed=[0]) == [1]
    assert find_ranks_ahead(counts, failed=[1]) == []


def test_a_rank_whose_future_argument_has_failed_holds_its_later_async_steps(ranks):
    begun = {rank: [] for rank in ALL}
    counts = {rank: {"world": 0} for rank in ALL}

    async def step(rank, name):
        begun[rank].append(name)
        counts[rank] = {"world": counts[rank]["world"] + 1}

    for rank in ALL:
        step_gate = StepGate(lambda _, rank=rank: counts[rank])
        gated = step_gate.wrap("step", functools.partial(step, rank))
        ranks.export(rank, {"step": gated, **step_gate.list_control_methods()})
    ranks.caller.lockstep.reset(ALL)

    [(_, failed)] = ranks.caller.send("divide", [CallPart([1], [0], {})])
    parts = [CallPart([0], [failed], {}), CallPart([1, 2, 3], ["first"], {})]
    first = ranks.caller.send("step", parts)
    second = send(ranks, "second")
    refusal = second[0].exception(PATIENCE_S)
    for future in [*second, *(future for _, future in first)]:
        future.exception(PATIENCE_S)
    assert isinstance(refusal, WorkerFailureError)
    assert begun[0] == []
