"""`Queue`, `ActorPool` and `cloudpickle`."""

import asyncio
import queue

import pytest
import ray
from kit import stays_pending
from ray.util import ActorPool
from ray.util.queue import Empty, Full, Queue


@ray.remote
class Hand:
    def run(self, function, *args):
        return function(*args)


@pytest.fixture(scope="module")
def hands(session):
    return [Hand.remote(), Hand.remote()]


def test_a_queue_is_first_in_first_out_and_says_when_it_is_full_or_empty():
    items = Queue(maxsize=2)
    assert items.empty()
    items.put("a")
    items.put_nowait(None)
    assert items.full()
    assert items.qsize() == len(items) == 2
    with pytest.raises(Full):
        items.put("c", timeout=0.1)
    assert [items.get(), items.get_nowait()] == ["a", None]
    with pytest.raises(Empty):
        items.get(timeout=0.1)
    assert issubclass(Empty, queue.Empty)
    assert issubclass(Full, queue.Full)


def test_a_queue_joins_two_actors_and_holds_the_producer_back(hands):
    items = Queue(maxsize=1)
    producing = hands[0].run.remote(lambda q: [q.put(n, block=True) for n in range(5)], items)
    assert stays_pending(producing)
    assert ray.get(hands[1].run.remote(lambda q: [q.get() for _ in range(5)], items)) == [
        0,
        1,
        2,
        3,
        4,
    ]
    ray.get(producing)


def test_a_pool_maps_in_order(hands):
    squares = ActorPool(hands).map(lambda hand, n: hand.run.remote(pow, n, 2), range(7))
    assert list(squares) == [0, 1, 4, 9, 16, 25, 36]


def test_a_pool_maps_in_the_order_in_which_the_results_come(hands, gate):
    go = gate("go")
    works = [go.wait, lambda: "quick"]
    results = ActorPool(hands).map_unordered(lambda hand, work: hand.run.remote(work), works)
    assert next(results) == "quick"
    go.open()
    assert list(results) == [None]


def test_cloudpickle_is_there():
    import ray.cloudpickle

    base = 3
    assert ray.cloudpickle.loads(ray.cloudpickle.dumps(lambda n: base + n))(4) == 7


def test_batches_enter_and_leave_a_queue_whole_and_async_code_can_wait():
    items = Queue(maxsize=3)
    items.put_nowait_batch([1, 2])
    with pytest.raises(Full):
        items.put_nowait_batch([3, 4])
    with pytest.raises(Empty):
        items.get_nowait_batch(3)
    assert items.get_nowait_batch(2) == [1, 2]

    async def pass_one():
        item, _ = await asyncio.gather(items.get_async(), items.put_async("late"))
        with pytest.raises(Empty):
            await items.get_async(block=False)
        return item

    assert asyncio.run(pass_one()) == "late"
    items.shutdown()
    assert items.actor is None


def test_a_pool_gives_results_as_they_come_and_lends_its_actors(hands, gate):
    go = gate("go")
    pool = ActorPool(hands)
    for function in (go.wait, lambda: "quick", lambda: 1 / 0):
        pool.submit(lambda hand, work: hand.run.remote(work), function)
    assert not pool.has_free()
    with pytest.raises(TimeoutError):
        pool.get_next(timeout=0.1)
    assert pool.get_next_unordered() == "quick"
    with pytest.raises(ZeroDivisionError):
        pool.get_next_unordered()
    go.open()
    assert pool.get_next_unordered() is None
    assert not pool.has_next()
    pool.push(pool.pop_idle())
    with pytest.raises(ValueError, match="already belongs"):
        pool.push(hands[0])
