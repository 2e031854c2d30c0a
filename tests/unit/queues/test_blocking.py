"""Use the blocking methods of `DataQueue`, and end or kill its owner, in a job of threads."""

import asyncio
import inspect
import pickle
import typing
from itertools import islice

import numpy as np
import pytest

from runtime.base import waits
from runtime.base.user_program import ending
from runtime.errors import Closed, Empty, Full, LeaseLost, MisuseError, Timeout
from runtime.queues import client
from runtime.queues.queue import DataQueue
from tests.sim import network
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob, find_wait, wait_until


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


@pytest.fixture
def job():
    with ThreadedJob(user=2, owner=1) as job:
        yield job


@pytest.fixture
def owner(job):
    return job["owner-0"].run(DataQueue, "q", is_master=True, size=3)


@pytest.fixture
def queue(owner):
    return DataQueue("q")


def test_each_kind_of_get_takes_one_item_by_default(queue):
    queue.put("a", "b", "c")
    assert queue.get() == ["a"]
    assert queue.get_nowait() == ["b"]
    queue.put("d")
    assert asyncio.run(queue.get_async()) == ["c"]
    assert queue.get_nowait(5) == ["d"]
    assert queue.get_nowait() == []


def test_a_queue_holds_a_thousand_items_by_default(job):
    queue = DataQueue("q", is_master=True)
    assert queue.qsize() == 0  # This waits for the look-up of the owner, however long it takes.
    with pytest.raises(Full) as caught:
        queue.put_nowait(*range(1001))
    assert caught.value.taken == 1000


def test_the_extreme_settings_are_allowed_and_those_beyond_are_refused(job):
    DataQueue("x" * 200, size=1, max_bytes=1)
    for name in ("", "x" * 201, 5):
        with pytest.raises(MisuseError, match="1 to 200 characters"):
            DataQueue(name)
    for setting in ("size", "max_bytes", "lease_s"):
        with pytest.raises(MisuseError, match=setting):
            DataQueue("q", **{setting: 0})


def test_the_lowest_versions_are_allowed(queue):
    queue.put("a", version=0)
    assert queue.get(min_version=-(2**63)) == ["a"]
    with pytest.raises(MisuseError, match="min_version"):
        queue.get(min_version=-(2**63) - 1, timeout=0)


def test_a_put_of_nothing_is_refused_only_where_it_would_need_a_future(queue):
    queue.put()
    with pytest.raises(MisuseError, match="at least one item"):
        queue.put_async()
    assert queue.qsize() == 0


def test_a_timeout_says_how_long_it_has_waited_and_what_went_in(queue):
    queue.put("a")
    with pytest.raises(Timeout, match="waiting for 2 items; it holds 1") as caught:
        queue.get(2, timeout=0.01, min_size=2)
    assert caught.value.waited_s == 0.01
    with pytest.raises(Timeout, match="3 of 3 items; 2 of 4 went in") as caught:
        queue.put(*"bcde", timeout=0.01)
    assert (caught.value.waited_s, caught.value.taken) == (0.01, 2)


@pytest.mark.parametrize(("timeout", "waited_s"), [(0, 0.02), (0.01, 0.01)])
def test_a_timeout_says_that_there_is_no_owner(job, monkeypatch, timeout, waited_s):
    monkeypatch.setattr(client, "_FIND_OWNER_TIMEOUT_S", 0.02)
    with pytest.raises(Timeout, match=f"after {waited_s} s: queue 'q': it has no owner"):
        DataQueue("q").get(timeout=timeout)


def test_an_array_may_change_once_its_put_has_begun(job):
    queue = DataQueue("q")
    array = np.ones(100_000)
    putting = queue.put_async(array, "text", 2 * array)
    array[:] = 0
    job["owner-0"].run(DataQueue, "q", is_master=True)
    putting.result(WAIT_S)
    first, text, second = queue.get(3)
    assert (first.min(), text, second.min()) == (1, "text", 2)


def test_only_an_item_that_is_not_acknowledged_comes_back(queue):
    queue.put("a", "b", "c")
    first, second = queue.get(2, lease=True)
    first.ack()
    second.nack()
    assert repr(first) == "Leased('a')"
    assert queue.statistics().leased == 0
    assert queue.get(3) == ["b", "c"]


@pytest.mark.parametrize("lease", [False, True])
def test_an_unreadable_item_is_lost_alone_and_for_good(job, queue, lease):
    queue.put(Unreadable(), Unreadable(), "a")
    with pytest.raises(MisuseError, match="1 of 1 items cannot be read"):
        queue.get(lease=lease)
    job.settle()
    assert len(queue.get(3, lease=lease)) == 1
    assert "1 of 2 items cannot be read" in str(ending.get_failure())
    statistics = queue.statistics()
    assert (statistics.depth, statistics.leased, statistics.came_back) == (0, int(lease), 0)


@pytest.mark.parametrize("lease", [False, True])
def test_the_items_of_an_interrupted_get_come_back_in_order(queue, monkeypatch, lease):
    def interrupt(*_):
        raise KeyboardInterrupt

    queue.put("a", "b", "c")
    with monkeypatch.context() as patch:
        patch.setattr(queue, "_decode_items", interrupt)
        with pytest.raises(KeyboardInterrupt):
            queue.get(2, lease=lease)
    assert queue.get(3, min_size=3) == ["a", "b", "c"]


def test_a_closed_queue_gives_what_is_left_and_is_then_empty(queue):
    queue.put("a", "b")
    queue.close(for_all=True)
    assert list(queue) == ["a", "b"]
    with pytest.raises(Empty, match="closed and empty"):
        queue.get_nowait()


def test_the_end_of_the_job_does_not_look_like_the_last_item(queue, monkeypatch):
    async def read_all():
        return [item async for item in queue]

    def refuse(request):
        request.future.settle(error=Closed("the job has ended"))

    monkeypatch.setattr(queue._client, "start", refuse)
    for read in (queue.get_nowait, lambda: list(queue), lambda: asyncio.run(read_all())):
        with pytest.raises(Closed, match="the job has ended"):
            read()


def test_blocking_on_the_peer_loop_is_refused_with_the_method_to_use(job, queue):
    async def call(method):
        getattr(queue, method)()

    for method in ("put", "get", "get_nowait", "close", "qsize", "statistics"):
        advice = f"await queue.{method.removesuffix('_nowait')}_async"
        with pytest.raises(MisuseError, match=advice):
            job.loop.submit(call(method)).result(WAIT_S)


def test_waits_and_moved_items_are_shown_to_the_diagnosis(job, queue):
    moved = waits.progress.items_moved
    waits.filled_queues.discard("q")
    queue.put(1, 2, 3)
    assert "q" in waits.filled_queues
    putting = job["user-0"].start(queue.put, 4)
    assert find_wait("room in queue 'q'").on == ("owner-0",)
    assert queue.get(3) == [1, 2, 3]
    putting.result(WAIT_S)
    assert waits.progress.items_moved == moved + 7


def test_a_name_can_be_taken_over_only_after_its_owner_has_died(job, owner, queue, caplog):
    caplog.set_level("INFO", "runtime.queues")
    with pytest.raises(MisuseError, match="already owned by this process"):
        job["owner-0"].run(DataQueue, "q", is_master=True)
    with pytest.raises(MisuseError, match="owner-0"):
        job["user-1"].run(DataQueue, "q", is_master=True)
    queue.put("kept")
    (leased,) = queue.get(lease=True)
    getting = job["user-0"].start(pickle.loads(pickle.dumps(owner)).get)
    find_wait("items of queue 'q'")

    job.kill("owner-0")
    job["user-1"].run(DataQueue, "q", is_master=True)
    leased.ack()  # The lease has died with the owner, so the item comes again.
    assert getting.result(WAIT_S) == ["kept"]
    assert "queue q: its owner is lost" in caplog.text


def test_a_name_that_is_refused_on_the_peer_loop_fails_the_next_use(job, owner, caplog):
    async def create():
        return DataQueue("q", is_master=True)

    second = job.loop.submit(create()).result(WAIT_S)
    wait_until(lambda: "queue 'q' has no name" in caplog.text)
    job.settle()
    for use in (second.get_nowait, second.qsize):
        with pytest.raises(MisuseError, match="owner-0"):
            use()


def test_an_owner_that_has_returned_stays_until_its_queue_is_drained(job, queue):
    queue.put("a")
    (draining,) = job.end_program("owner-0")
    job.settle()
    assert not draining.done()
    assert list(queue) == ["a"]
    draining.result(WAIT_S)
    job.kill("owner-0", for_good=True)
    with pytest.raises(Empty, match="its owner has returned"):
        DataQueue("q").get_nowait()


def test_an_expired_lease_is_lost_also_after_its_owner_has_returned(job):
    job["owner-0"].run(DataQueue, "q", is_master=True, lease_s=0.01).put("a")
    (expired,) = DataQueue("q").get(lease=True)
    assert job["user-1"].run(DataQueue, "q").get() == ["a"]
    (draining,) = job.end_program("owner-0")
    draining.result(WAIT_S)
    job.kill("owner-0", for_good=True)
    with pytest.raises(LeaseLost):
        expired.ack()


def test_clients_wait_for_the_next_owner_if_one_leaves_a_job_that_goes_on(job, queue):
    queue.put("a")
    (draining,) = job.end_program("owner-0")
    job.settle()
    draining.cancel()
    job.settle()
    job.kill("owner-0")
    with pytest.raises(Timeout, match="no owner"):
        queue.get(timeout=0.05)


@pytest.mark.parametrize("method", [DataQueue.get, DataQueue.get_async])
def test_the_overloads_show_the_true_defaults(method):
    true_parameters = inspect.signature(method).parameters
    for overload in typing.get_overloads(method):
        signature = inspect.signature(overload)
        for name, parameter in signature.parameters.items():
            assert parameter.default in (parameter.empty, true_parameters[name].default)
        always_leases = signature.parameters["lease"].annotation == "Literal[True]"
        assert always_leases == ("Leased" in signature.return_annotation)


def test_only_a_group_comes_out_together(queue):
    queue.put("a", "b", group=0)
    assert queue.get() == ["a", "b"]


def test_over_a_network_a_get_returns_only_when_the_owner_has_its_confirmation(
    job, queue, monkeypatch
):
    monkeypatch.setattr(network.MemoryLink, "delivers_after_death", False)
    # A follow-up is not answered, so a network could lose it with its sender.
    monkeypatch.delattr(type(job["user-0"].context.endpoint.caller), "send_follow_up")
    queue.put("a")
    assert queue.get() == ["a"]
    job.kill("user-0")
    assert job["user-1"].run(DataQueue, "q").qsize() == 0


def test_a_timeout_names_the_version_and_the_leases(queue):
    queue.put("a")
    queue.get(lease=True)
    with pytest.raises(Timeout, match=r"for 1 item of version 4 or newer; it holds 0, 1 on lease$"):
        queue.get(timeout=0, min_version=4)


def test_a_queue_has_a_level_until_it_is_both_closed_and_empty(job, monkeypatch):
    monkeypatch.setattr(waits, "queue_level_sources", set())
    queue = DataQueue("q", is_master=True)
    (list_levels,) = waits.queue_level_sources
    assert len(list_levels()) == 1
    queue.put("a")
    queue.close(for_all=True)
    assert len(list_levels()) == 1
    assert list(queue) == ["a"]
    assert list_levels() == []


def test_get_nowait_does_not_let_the_owner_wait(queue, monkeypatch):
    monkeypatch.setattr(queue, "_run_get", lambda request: request.timeout)
    assert queue.get_nowait() == 0


def test_a_loop_that_stops_inside_a_group_leaves_the_rest_to_any_get(job, caplog):
    queue = DataQueue("groups", is_master=True)
    queue.put("a", "b", Unreadable(), "c", "d", group=0)
    queue.put("e", "f", group=1)
    assert list(islice(queue, 2)) == ["a", "b"]
    assert next(iter(queue)) == "c"
    assert job["user-1"].run(DataQueue, "groups").get(9) == ["d", "e", "f"]


def test_an_iterator_goes_on_after_a_timeout(queue):
    async def read():
        items = aiter(queue)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(items), 0.01)
        await queue.put_async("a", "b", group=0)
        await queue.close_async()
        return [item async for item in items]

    assert asyncio.run(read()) == ["a", "b"]


class DoubledOddNumbers(DataQueue):
    def get(self):
        return [2 * number for number in super().get() if number % 2]

    async def get_async(self):
        return [2 * number for number in await super().get_async() if number % 2]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_loop_reads_through_the_get_of_a_subclass(job, is_async):
    async def read():
        return [item async for item in queue]

    queue = DoubledOddNumbers("numbers", is_master=True)
    queue.put(1, 2)
    queue.put(3, 4, 5, group=0)
    queue.close(for_all=True)
    assert (asyncio.run(read()) if is_async else list(queue)) == [2, 6, 10]


@pytest.mark.parametrize("has_exited", [False, True])
def test_the_items_of_an_interrupted_get_outlive_their_owners_return(job, monkeypatch, has_exited):
    def interrupt_after_owners_end(*_):
        draining.result(WAIT_S)
        if has_exited:
            job.kill("owner-0", for_good=True)
        raise KeyboardInterrupt

    owner = job["owner-0"].run(DataQueue, "q", is_master=True)
    for version, item in enumerate("abcde"):
        owner.put(item, version=version)
    (draining,) = job.end_program("owner-0")
    interrupted = DataQueue("q")
    monkeypatch.setattr(interrupted, "_decode_items", interrupt_after_owners_end)
    with pytest.raises(KeyboardInterrupt):
        interrupted.get(5)

    queue = DataQueue("q")
    assert queue.get(1, min_version=1) == ["b"]
    kept, refused = queue.get(2, lease=True)
    kept.ack()
    refused.nack()
    with pytest.raises(LeaseLost):
        refused.ack()
    assert list(queue) == ["d", "e"]
