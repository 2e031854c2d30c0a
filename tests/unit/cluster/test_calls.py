"""Calls to the workers of a group: their results, and the one error that tells of all failures."""

import asyncio
import threading

import pytest

from runtime.cluster.call_errors import build_group_error
from runtime.cluster.calls import CallPart
from runtime.cluster.multi_future import MultiWorkerFuture
from runtime.errors import Failure, MisuseError, PeerLostError, Timeout, WorkerFailureError
from tests.unit.cluster.support import PATIENCE_S

ALL = [0, 1, 2, 3]


def never(silent_ranks):
    return False


def call_each(ranks, method, arguments, kept=ALL, give_up=never):
    """Call each rank with its own argument."""
    parts = [CallPart([rank], [argument], {}) for rank, argument in enumerate(arguments)]
    return MultiWorkerFuture(method, ranks.caller.send(method, parts), kept, give_up)


def error_of(future):
    with pytest.raises(WorkerFailureError) as raised:
        future.result(PATIENCE_S)
    return raised.value


def test_results_are_by_rank_whoever_answers_first(ranks):
    call = call_each(ranks, "hold", ["gate"] * 4)
    for rank in reversed(ALL):
        assert not call.done()
        ranks.release(rank)
        call[rank].result(PATIENCE_S)
    assert call.done()
    assert call.result() == ALL


def test_ranks_whose_results_do_not_count_are_called_and_awaited(ranks):
    call = call_each(ranks, "hold", [None, None, None, "gate"], kept=[0, 2])
    assert call.called_workers == ALL
    assert call.return_from_workers == [0, 2]
    assert [future.result(PATIENCE_S) for future in call] == [0, 2]
    with pytest.raises(Timeout):
        call.result(0)
    ranks.release(3)
    assert call.result(PATIENCE_S) == [0, 2]


def test_an_error_counts_even_in_a_rank_whose_result_does_not(ranks):
    error = error_of(call_each(ranks, "divide", [1, 0, 1, 1], kept=[0]))
    assert [failure.rank for failure in error.failures] == [1]


def test_arguments_are_taken_when_the_call_is_made(ranks):
    weights = [1]
    call = call_each(ranks, "echo", [weights])
    weights.append(2)
    assert call.result(PATIENCE_S) == [(0, [1])]


def test_equal_arguments_are_serialized_once(ranks):
    serialized = []

    class Weights:
        def __reduce__(self):
            serialized.append(self)
            return str, ("weights",)

    ranks.caller.send("echo", [CallPart([0], [Weights()], {})])
    for_one_rank = len(serialized)
    sent = ranks.caller.send("echo", [CallPart(ALL, [Weights()], {})])
    assert [future.result(PATIENCE_S) for _, future in sent] == [(rank, "weights") for rank in ALL]
    assert len(serialized) == 2 * for_one_rank


def test_no_rank_is_called_unless_all_arguments_can_be_sent(ranks):
    with pytest.raises(MisuseError, match="lock"):
        call_each(ranks, "echo", [1, 2, 3, threading.Lock()])
    assert ranks.count_calls() == [0, 0, 0, 0]
    assert not any(ranks.caller.open_calls)


def test_a_timeout_names_the_silent_ranks_and_the_call_goes_on(ranks):
    call = call_each(ranks, "hold", [None, "gate", None, "gate"])
    call[0].result(PATIENCE_S)
    call[2].result(PATIENCE_S)
    with pytest.raises(Timeout, match=r"hold\(\): rank \[1, 3\] has not answered"):
        call.result(0)
    ranks.release(1, 3)
    assert call.result(PATIENCE_S) == ALL


def test_a_call_is_open_until_it_is_answered_or_cancelled(ranks):
    call = call_each(ranks, "hold", [None, "gate", "gate", "gate"])
    call[0].result(PATIENCE_S)
    assert [len(calls) for calls in ranks.caller.open_calls] == [0, 1, 1, 1]
    assert call.cancel()
    assert [future.cancelled() for future in call] == [False, True, True, True]
    assert not any(ranks.caller.open_calls)


def test_workers_that_raise_give_one_error_with_the_results_of_the_others(ranks):
    error = error_of(call_each(ranks, "divide", [1, 0, 3, 0]))
    assert [(failure.rank, failure.host) for failure in error.failures] == [
        (1, "node1"),
        (3, "node1"),
    ]
    assert error.partial == {0: 12, 2: 4}
    assert isinstance(error.__cause__, ZeroDivisionError)
    assert "divide() of policy failed in rank 1, 3" in str(error)
    assert not ranks.caller.dead_ranks


def test_without_wrapping_a_future_fails_with_the_error_of_its_rank(ranks):
    ranks.kill(1)
    sent = ranks.caller.send("divide", [CallPart([0, 1], [0], {})], wraps_errors=False)
    raised, lost = [future.exception(PATIENCE_S) for _, future in sent]
    assert isinstance(raised, ZeroDivisionError)
    assert isinstance(lost, PeerLostError)
    assert ranks.caller.dead_ranks == {1}


def test_after_a_worker_has_raised_the_others_are_awaited(ranks):
    def release_and_wait_on(silent_ranks):
        ranks.release(*silent_ranks)
        return False

    call = call_each(ranks, "divide_or_hold", [0, None, 1, None], give_up=release_and_wait_on)
    assert error_of(call).partial == {1: 1, 2: 12, 3: 3}


def test_ranks_that_may_wait_for_the_one_that_raised_are_given_up(ranks):
    call = call_each(ranks, "divide_or_hold", [0, None, None, None], give_up=lambda silent: True)
    error = error_of(call)
    assert "failed in rank 0; rank [1, 2, 3] is still in the call" in str(error)
    assert error.partial == {}


def test_a_death_is_told_with_host_cause_and_last_lines_while_others_still_work(ranks):
    call = call_each(ranks, "hold", [None, "gate", "gate", "gate"])
    call[0].result(PATIENCE_S)
    ranks.wait_until_held(3)
    ranks.kill(1)
    error = error_of(call)
    (failure,) = error.failures
    assert failure[:5] == ("policy", 1, "node1", "SIGKILL", ("last words of policy-1",))
    assert "rank 1 on node1: SIGKILL\n    | last words of policy-1" in str(error)
    assert error.partial == {0: 0}
    assert ranks.caller.dead_ranks == {1}


def test_results_that_come_after_the_error_are_added_to_it(ranks):
    ranks.kill(0)
    call = call_each(ranks, "hold", ["gate", "gate"])
    error = error_of(call)
    added = threading.Event()
    call[1].add_done_callback(lambda _: added.set())
    ranks.release(1)
    assert added.wait(PATIENCE_S)
    assert error.partial == {1: 1}


def test_further_calls_fail_in_a_dead_rank_and_still_run_in_the_others(ranks):
    ranks.kill(2)
    call = call_each(ranks, "divide", [1, 2, 3, 4])
    assert [call[rank].result(PATIENCE_S) for rank in (0, 1, 3)] == [12, 6, 3]
    assert [failure.rank for failure in error_of(call).failures] == [2]


def test_with_load_balancing_the_partial_results_are_by_item(ranks):
    parts = [CallPart([3], [divisor], {}) for divisor in (1, 0, 4)]
    sent = ranks.caller.send("divide", parts)
    call = MultiWorkerFuture("divide", sent, ALL, never, by_item=True)
    assert error_of(call).partial == {0: 12, 2: 3}


def test_a_death_comes_before_the_errors_that_it_may_have_caused():
    broken_collective = Failure("policy", 0, "node1", "connection reset", (), RuntimeError())
    death = Failure("policy", 1, "node2", "SIGKILL", (), PeerLostError("gone"))
    error = build_group_error("step", [broken_collective, death])
    assert error.failures == [death, broken_collective]
    assert error.__cause__ is death.error


def test_a_cause_that_many_ranks_share_is_shown_once():
    failures = [Failure("policy", rank, "node1", "out of memory") for rank in range(64)]
    error = build_group_error("step", failures)
    assert len(error.failures) == 64
    assert str(error).count("out of memory") == 1


@pytest.mark.may_block
async def test_calls_can_be_awaited_and_gathered(ranks):
    first = call_each(ranks, "divide", [1, 2, 3, 4])
    second = call_each(ranks, "divide", [6, 12])
    assert await asyncio.gather(first, second) == [[12, 6, 4, 3], [2, 1]]
    assert await call_each(ranks, "divide", []) == []


@pytest.mark.may_block
async def test_an_await_raises_at_a_death_while_others_still_work(ranks):
    ranks.kill(0)
    with pytest.raises(WorkerFailureError, match="SIGKILL"):
        await call_each(ranks, "hold", ["gate", "gate"])


@pytest.mark.may_block
async def test_cancelling_an_await_withdraws_the_calls(ranks):
    call = call_each(ranks, "hold", ["gate", "gate"])
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await call
    assert all(future.cancelled() for future in call)


def call_tied(ranks, method, arguments):
    """Return one future for the calls of several ranks, and the futures of those calls."""
    futures = call_each(ranks, method, arguments).futures
    return ranks.caller.combine(method, futures), futures


def test_tied_workers_give_the_result_of_the_first_when_all_have_answered(ranks, caplog):
    joined, futures = call_tied(ranks, "hold", [None, "gate"])
    futures[0].result(PATIENCE_S)
    assert ranks.count_calls() == [1, 1, 0, 0]
    assert not joined.done()
    ranks.release(1)
    assert joined.result(PATIENCE_S) == 0
    assert not caplog.records  # What a callback raises is only logged.


def test_tied_workers_fail_as_soon_as_one_of_them_does(ranks):
    joined, _ = call_tied(ranks, "divide_or_hold", [None, 0])
    assert [failure.rank for failure in error_of(joined).failures] == [1]


def test_cancelling_the_call_of_tied_workers_withdraws_it_from_each(ranks):
    joined, futures = call_tied(ranks, "hold", ["gate", "gate"])
    assert joined.cancel()
    assert all(future.cancelled() for future in futures)
