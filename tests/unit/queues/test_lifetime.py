"""A queue ends with its last producer, and its items outlive its owner."""

import asyncio
from contextlib import suppress

import pytest

from runtime.base import waits
from runtime.base.user_program import ending
from runtime.control.membership.messages import GetMembershipStatus
from runtime.control.public import ask_sync, barrier
from runtime.errors import Closed, Empty, Full, MisuseError, Timeout
from runtime.queues import part, receipts
from runtime.queues.messages import ListQueueUsers
from runtime.queues.owner import QueueOwner
from runtime.queues.queue import DataQueue
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob, wait_until


@pytest.fixture
def job(monkeypatch):
    with ThreadedJob(user=2, owner=1, late=1) as job:
        job.failures = []
        monkeypatch.setattr(ending, "fail", job.failures.append)
        yield job


@pytest.fixture
def owner(job):
    return job["owner-0"].run(DataQueue, "q", is_master=True, size=4)


@pytest.fixture
def queue(owner):
    return DataQueue("q")


@pytest.fixture
def other(job):
    return job["user-1"].run(DataQueue, "q")


def replace_owner(job):
    job.kill("owner-0")
    return job.restart("owner-0").run(DataQueue, "q", is_master=True, size=4)


def has_job_failed():
    return ask_sync(GetMembershipStatus()).code == 1


def count_kept(queue):
    return len(queue._client.keeper.items)


# -- closing --------------------------------------------------------------------------------------


def test_a_queue_waits_for_a_producer_that_has_not_begun(owner, queue, other):
    queue.close()
    assert owner.get_nowait() == []
    other.put("late")
    assert not queue.statistics().closed
    other.close()
    assert list(owner) == ["late"]


def test_a_close_waits_for_the_puts_of_its_process(job, owner, queue, other):
    other.close()
    for number in range(9):
        queue.put_async(number)
    with pytest.raises(Timeout, match=r"close\(\) timed out .* waiting for room"):
        queue.close(timeout=0.01)
    closing = job["user-0"].start(queue.close)
    assert list(owner) == list(range(9))
    closing.result(WAIT_S)


@pytest.mark.parametrize("has_new_owner", [False, True])
def test_a_queue_waits_for_every_role_that_has_put(job, owner, queue, other, has_new_owner):
    late = job["late-0"].run(DataQueue, "q")
    late.put("a")
    assert owner.get() == ["a"]
    if has_new_owner:
        wait_until(lambda: not late._client.keeper.is_active)
        owner = replace_owner(job)
    queue.put("b")
    queue.close()
    other.close()
    late.put("c")
    late.close()
    assert list(owner) == ["b", "c"]


def test_a_queue_waits_for_no_worker_that_reads_it(queue, other):
    queue.put("a")
    queue.close()
    assert other.get_nowait() == ["a"]
    with pytest.raises(Empty):
        other.get_nowait()


def test_after_a_barrier_one_producer_closes_for_its_role(job, owner, queue, other):
    queue.put("a")
    other.put("b")
    job["user-1"].start(barrier, "written")
    barrier("written")
    queue.close()
    assert queue.statistics().closed


@pytest.mark.parametrize("worker", ["user-0", "late-0"])
@pytest.mark.parametrize("for_all", [False, True])
def test_a_put_after_the_producers_closes_fails_the_job(job, queue, other, worker, for_all):
    queue.put("a")
    queue.close(for_all=for_all)
    if not for_all:
        other.close()
    late = job[worker].run(DataQueue, "q")
    with pytest.raises(Closed) as caught:
        late.put("may be lost", version=0)
    assert caught.value.ends_service
    assert not job.failures

    with pytest.raises(Closed, match=f"{worker} called put.. after") as caught:
        late.put("b")
    assert not caught.value.ends_service
    assert job.failures == [str(caught.value)]
    wait_until(has_job_failed)


def test_an_owner_that_has_not_put_closes_only_for_itself(job, other):
    queue = DataQueue("q", is_master=True)
    queue.close()
    other.put("a")
    other.close()
    assert list(queue) == ["a"]


def test_a_queue_waits_for_a_role_that_its_owner_names(job, other):
    with pytest.raises(MisuseError, match="a list of roles"):
        DataQueue("q", is_master=True, producers="late")
    with pytest.raises(MisuseError, match="no role 'lates'"):
        DataQueue("q", is_master=True, producers=["lates"])
    queue = DataQueue("q", is_master=True, producers=["late"])
    with queue, other:
        queue.put("a")
    with job["late-0"].run(DataQueue, "q") as late:
        late.put("b")
    assert list(queue) == ["a", "b"]


def test_a_level_names_who_has_not_closed(job, monkeypatch, other):
    def list_unclosed():
        (level,) = list_levels()
        return level.unclosed

    monkeypatch.setattr(waits, "queue_level_sources", set())
    job["owner-0"].run(DataQueue, "q", is_master=True, producers=["late"])
    (list_levels,) = waits.queue_level_sources
    other.put("a")
    assert list_unclosed() == ("user-1", "late")
    other.close()
    assert list_unclosed() == ("late-0", "user-0")


def test_a_reader_closes_for_all_and_fails_nobody(job, owner, queue, other):
    queue.put("a")
    waiting = other.put_async(*"bcdefg")
    owner.get()
    owner.close()
    assert waiting.exception(WAIT_S).ends_service
    assert not job.failures


@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_refusal_is_unread_only_if_no_thread_waits_for_it(owner, queue, is_blocking):
    put = queue._start_put("abcdef", None, None, None, is_blocking=is_blocking)
    owner.get()
    owner.close()
    wait_until(put.done)
    assert (put._unread is None) == is_blocking
    assert isinstance(put.exception(), Closed)


@pytest.mark.parametrize("for_all", [False, True])
@pytest.mark.parametrize(
    ("is_driver", "may_restart", "counts_at_once"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_a_close_during_an_error_waits_for_the_return_unless_a_crash_fails_the_job(
    job, queue, other, for_all, monkeypatch, is_driver, may_restart, counts_at_once
):
    monkeypatch.setattr(part, "is_driver", lambda: is_driver)
    monkeypatch.setattr(part, "_may_restart", lambda: may_restart)
    other.close()
    queue.put("a")
    with suppress(EOFError):
        try:
            raise EOFError
        finally:
            queue.close(for_all=for_all)
    assert queue.statistics().closed == counts_at_once
    job.loop.submit(queue._part.finish()).result(WAIT_S)
    assert queue.statistics().closed


@pytest.mark.parametrize("is_async", [False, True])
def test_a_block_closes_its_queue_only_if_it_succeeds(queue, other, is_async):
    async def fill(text):
        if is_async:
            async with queue:
                await queue.put_async(int(text))
        else:
            with queue:
                queue.put(int(text))

    other.close()
    try:
        asyncio.run(fill("no number"))
    except ValueError:
        assert not queue.statistics().closed
        asyncio.run(fill("1"))
        assert queue.statistics().closed


# -- loops ----------------------------------------------------------------------------------------


class OwnGet(DataQueue):
    def get(self):
        return super().get()


@pytest.mark.parametrize("queue_class", [DataQueue, OwnGet])
def test_the_item_at_which_a_reader_is_killed_comes_again(job, queue, queue_class):
    queue.put(*"abc")
    items = iter(job["user-1"].run(queue_class, "q"))
    assert [next(items), next(items)] == ["a", "b"]
    job.kill("user-1")
    assert queue.get(3) == ["b", "c"]


@pytest.mark.parametrize("has_failed", [False, True])
def test_the_item_at_which_a_loop_is_left_comes_again_only_after_a_failure(
    job, queue, other, has_failed
):
    queue.put(*"abc", group=0)
    for _ in other:
        break
    assert queue.get() == ["b", "c"]
    if has_failed:
        job.loop.submit(other._part.undo_loops()).result(WAIT_S)
    job.kill("user-1")
    assert queue.get_nowait() == (["a"] if has_failed else [])
    wait_until(lambda: not count_kept(queue))


def test_a_loop_that_was_left_does_not_hold_up_an_owner_that_has_returned(job, queue):
    queue.put("a")
    assert next(iter(queue)) == "a"
    (draining,) = job.end_program("owner-0")
    draining.result(WAIT_S)


def test_a_loop_ends_while_another_is_at_its_last_item(queue, other):
    queue.put("a", "b")
    queue.close(for_all=True)
    items = iter(other)
    assert next(items) == "a"
    assert list(queue) == ["b"]


# -- the owner's death ----------------------------------------------------------------------------


def test_the_next_owner_gets_what_was_not_handed_out_or_acknowledged(job, owner, queue, other):
    queue.put("got", "acknowledged", "leased")
    other.get()
    acknowledged, _ = other.get(2, lease=True)
    acknowledged.ack()
    queue.put("held", "together", group=0)
    wait_until(lambda: count_kept(queue) == 3)
    waiting = queue.put_async("x", "y", "z", group=1)
    wait_until(lambda: queue.statistics().waiting_producers)

    owner = replace_owner(job)
    assert [owner.get() for _ in range(3)] == [["leased"], ["held", "together"], ["x", "y", "z"]]
    waiting.result(WAIT_S)
    wait_until(lambda: not queue._client.keeper.is_active)
    assert not has_job_failed()


def test_items_that_did_not_go_in_or_were_dropped_are_not_kept(owner, queue):
    with pytest.raises(Full):
        queue.put(*range(9), version=0, timeout=0)
    assert count_kept(queue) == 4
    with pytest.raises(Timeout):
        owner.get(timeout=0, min_version=1)
    wait_until(lambda: not count_kept(queue))


def test_a_close_holds_at_the_next_owner_which_ends_only_after_the_kept_items(job, queue, other):
    queue.put("a", "b")
    queue.close()
    other.close()
    replace_owner(job)
    assert list(replace_owner(job)) == ["a", "b"]


@pytest.mark.parametrize(
    ("version", "is_read", "fails"), [(None, False, True), (0, False, False), (None, True, False)]
)
def test_the_job_fails_for_items_that_are_gone_with_owner_and_producer(
    job, owner, other, version, is_read, fails
):
    other.put("a", version=version)
    if is_read:
        owner.get()
        wait_until(lambda: not other._client.keeper.is_active)
    job.kill("user-1")
    job.kill("owner-0")
    assert has_job_failed() == fails


@pytest.mark.parametrize("is_closed_by_reader", [False, True])
def test_a_refusal_gives_earlier_items_up_only_if_their_reader_has_closed(
    job, owner, other, is_closed_by_reader
):
    reader = job["late-0"].run(DataQueue, "q")
    other.put("a", "b")
    assert reader.get() == ["a"]
    (reader if is_closed_by_reader else owner).close()
    with pytest.raises(Closed):
        other.put("c")
    other._client.ask(ListQueueUsers()).future.result(WAIT_S)  # It is answered after the master.
    job.kill("user-1")
    job.kill("owner-0")
    assert has_job_failed() != is_closed_by_reader


@pytest.mark.parametrize("is_reader_slow", [False, True])
def test_an_item_that_goes_straight_to_a_reader_is_kept_only_if_that_is_slow(
    job, owner, queue, other, monkeypatch, is_reader_slow
):
    monkeypatch.setattr(receipts, "_MAX_HANDOVER_S", 0 if is_reader_slow else WAIT_S)
    if is_reader_slow:
        monkeypatch.setattr(QueueOwner, "confirm_delivery", lambda *_: None)
    getting = job["user-0"].start(queue.get)
    wait_until(lambda: queue.statistics().waiting_consumers)
    other.put("a")
    assert (count_kept(other), other._client.keeper.is_active) == (is_reader_slow, is_reader_slow)
    assert getting.result(WAIT_S) == ["a"]
    job.kill("user-1")
    job.kill("owner-0")
    assert has_job_failed() == is_reader_slow


# -- the death of an owner that has returned -------------------------------------------------------


def kill_after_return(job, owner):
    job.loop.submit(owner._part.finish()).result(WAIT_S)
    job.kill("owner-0", has_returned=True)


def test_a_queue_moves_with_its_items_its_closes_and_its_size(job, owner, queue, other):
    reader = job["late-0"].run(DataQueue, "q")
    queue.put("a", "b")
    queue.close()
    kill_after_return(job, owner)
    wait_until(lambda: other.qsize() == 2)
    with pytest.raises(Full) as caught:
        other.put_nowait(*"cde")
    assert caught.value.taken == 2
    other.close()
    assert list(reader) == ["a", "b", "c", "d"]
    assert not has_job_failed()


def test_a_queue_that_nobody_has_closed_ends_at_its_stand_in(job, owner, queue):
    queue.put("a")
    kill_after_return(job, owner)
    assert list(queue) == ["a"]


def test_a_queue_moves_again_when_its_stand_in_dies(job, owner, queue, other):
    queue.close()
    kill_after_return(job, owner)
    assert job["late-0"].run(DataQueue, "q").qsize() == 0
    other.put("a")
    other.close()
    job.kill("late-0")
    assert list(queue) == ["a"]
    assert not has_job_failed()


def test_a_later_owner_only_uses_a_queue_that_has_a_stand_in(job, owner, queue):
    queue.put("a")
    kill_after_return(job, owner)
    wait_until(queue.qsize)
    late = job["late-0"].run(DataQueue, "q", is_master=True)
    assert list(late) == ["a"]
    (leaving,) = job.end_program("late-0")
    leaving.result(WAIT_S)


@pytest.mark.parametrize("is_read", [False, True])
def test_the_job_fails_only_for_the_unread_items_of_a_returned_owner(job, owner, queue, is_read):
    owner.put("a")
    if is_read:
        queue.get()
    kill_after_return(job, owner)
    assert has_job_failed() != is_read
