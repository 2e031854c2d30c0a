"""Which worker gets an item, by each strategy of load balancing."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.calls.calling import failing
from runtime.cluster.balancing import STRATEGIES, Balancer
from runtime.cluster.calls import CallPart
from runtime.errors import WorkerFailureError
from tests.unit.cluster.support import PATIENCE_S

SINGLE = [[0], [1], [2], [3]]
TIED = [[0, 1], [2, 3]]


def items_of(arguments):
    return [CallPart((), [argument], {}) for argument in arguments]


def choose(balancer, count, targets=SINGLE, method="echo"):
    """Return the ranks that would get each of so many items."""
    return [part.ranks for part in balancer.assign(method, items_of(range(count)), targets)]


def kill_and_notice(ranks, rank):
    ranks.kill(rank)
    ((_, future),) = ranks.caller.send("echo", [CallPart([rank], [], {})])
    assert isinstance(future.exception(PATIENCE_S), WorkerFailureError)


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_each_item_is_sent_once_and_the_futures_are_in_the_order_of_the_items(
    ranks, strategy, waits
):
    balancer = Balancer(ranks.caller, strategy)
    sent = balancer.send("echo", items_of(range(11)), SINGLE, may_block=waits)
    results = [future.result(PATIENCE_S) for _, future in sent]
    assert [item for _, item in results] == list(range(11))
    assert [rank for rank, _ in results] == [rank for rank, _ in sent]
    assert sum(ranks.count_calls()) == 11


def test_round_robin_goes_on_where_the_last_call_has_ended(ranks):
    balancer = Balancer(ranks.caller, "round_robin")
    assert choose(balancer, 3) == [[0], [1], [2]]
    assert choose(balancer, 3) == [[3], [0], [1]]


def test_tied_workers_get_an_item_together(ranks):
    assert choose(Balancer(ranks.caller, "round_robin"), 3, TIED) == [[0, 1], [2, 3], [0, 1]]


def test_least_loaded_evens_out_the_calls_that_are_open(ranks):
    ranks.caller.send("hold", [CallPart([0, 1, 3], [], {}), CallPart([0, 3], [], {})])
    chosen = choose(Balancer(ranks.caller, "least_loaded"), 3)
    assert chosen[0] == [2]
    assert sorted(chosen) == [[1], [2], [2]]


def test_least_loaded_takes_idle_workers_by_turns(ranks):
    balancer = Balancer(ranks.caller, "least_loaded")
    assert [choose(balancer, 1)[0] for _ in range(4)] == SINGLE


def test_a_blocking_call_with_least_loaded_gives_nothing_more_to_a_busy_worker(ranks):
    balancer = Balancer(ranks.caller, "least_loaded")
    sent = balancer.send("hold", items_of(["slow"] + [None] * 9), [[0], [1]], may_block=True)
    assert [rank for rank, _ in sent] == [0] + [1] * 9


def test_a_blocking_call_with_least_loaded_stops_waiting_when_a_worker_dies(ranks):
    balancer = Balancer(ranks.caller, "least_loaded")
    with ThreadPoolExecutor(1) as program:
        items = items_of(["gate"] * 5)
        sending = program.submit(balancer.send, "hold", items, [[0], [1]], may_block=True)
        assert ranks.wait_until_held(2) == [0, 1]
        ranks.kill(0)
        try:
            sent = sending.result(PATIENCE_S)
        finally:
            ranks.release(1)
    assert [rank for rank, _ in sent] == [0, 1, 1, 1, 1]


def test_random_reaches_all_workers_and_leaves_the_generator_of_the_program_alone(ranks):
    before = random.getstate()
    chosen = choose(Balancer(ranks.caller, "random"), 400)
    assert {rank for (rank,) in chosen} == {0, 1, 2, 3}
    assert random.getstate() == before


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_dead_worker_gets_no_item_nor_do_those_tied_to_it(ranks, strategy):
    kill_and_notice(ranks, 1)
    balancer = Balancer(ranks.caller, strategy)
    assert [1] not in choose(balancer, 40)
    assert choose(balancer, 40, TIED) == [[2, 3]] * 40


def test_if_all_workers_are_dead_the_item_fails_with_the_cause(ranks):
    kill_and_notice(ranks, 0)
    balancer = Balancer(ranks.caller, "least_loaded")
    ((_, future),) = balancer.send("echo", items_of([1]), [[0]], may_block=True)
    with pytest.raises(WorkerFailureError, match="SIGKILL"):
        future.result(PATIENCE_S)


def fail_three_times(ranks, rank, monkeypatch, pause_s=3600):
    monkeypatch.setattr(failing, "_FIRST_PAUSE_S", pause_s)
    monkeypatch.setattr(failing, "_MAX_PAUSE_S", pause_s)
    for _, future in ranks.caller.send("divide_or_hold", [CallPart([rank], [0], {})] * 3):
        assert isinstance(future.exception(PATIENCE_S), WorkerFailureError)


def test_least_loaded_avoids_a_failing_worker_and_those_tied_to_it(ranks, monkeypatch):
    fail_three_times(ranks, 1, monkeypatch)
    balancer = Balancer(ranks.caller, "least_loaded")
    assert sorted(choose(balancer, 6, SINGLE, "divide_or_hold")) == [[0], [0], [2], [2], [3], [3]]
    assert choose(balancer, 2, TIED, "divide_or_hold") == [[2, 3]] * 2
    assert choose(balancer, 1, [[1]], "divide_or_hold") == [[1]], "there is no other"
    assert [1] in choose(balancer, 4, SINGLE, "echo")
    assert choose(Balancer(ranks.caller, "round_robin"), 4, SINGLE, "divide_or_hold") == SINGLE


def test_a_blocking_call_with_least_loaded_does_not_feed_a_failing_worker(ranks, monkeypatch):
    fail_three_times(ranks, 0, monkeypatch)
    balancer = Balancer(ranks.caller, "least_loaded")
    sent = balancer.send("divide_or_hold", items_of([1] * 9), [[0], [1]], may_block=True)
    assert [rank for rank, _ in sent] == [1] * 9


def test_after_its_pause_a_worker_gets_one_trial_and_a_result_brings_it_back(ranks, monkeypatch):
    fail_three_times(ranks, 0, monkeypatch, pause_s=1e-300)
    ((_, trial),) = ranks.caller.send("divide_or_hold", [CallPart([0], [None], {})])
    ranks.wait_until_held(1)
    assert ranks.caller.find_paused_ranks("divide_or_hold") == {0}
    ranks.release(0)
    trial.result(PATIENCE_S)
    assert not ranks.caller.find_paused_ranks("divide_or_hold")


def test_a_worker_on_trial_gets_one_item_of_a_batch_unless_all_are_on_trial(ranks, monkeypatch):
    balancer = Balancer(ranks.caller, "least_loaded")
    fail_three_times(ranks, 0, monkeypatch, pause_s=1e-300)
    assert choose(balancer, 20, [[0], [1]], "divide_or_hold").count([0]) == 1
    fail_three_times(ranks, 1, monkeypatch, pause_s=1e-300)
    assert choose(balancer, 20, [[0], [1]], "divide_or_hold").count([0]) == 10
