"""`Router`: which replica gets an item, in which order, and when a batch leaves."""

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime import MisuseError, Timeout
from runtime.dataflow import QueueDescriptor, Router, StopSignal
from runtime.dataflow import router as router_module
from runtime.dataflow.packets import hash_key
from runtime.dataflow.queues import Aborted
from runtime.dataflow.router import Edge
from tests.unit.dataflow.support import PATIENCE_S, make_queue, take_batches, take_items

REPLICAS = st.integers(1, 4)
BATCH_SIZES = st.integers(1, 5)
KEYS = st.sampled_from([None, 0, 1, 2, 0.5, "a", "b", b"c", (1, "a")])


def make_edge(replicas=1, batch=1, input_index=0):
    return Edge([make_queue() for _ in range(replicas)], input_index, batch)


def make_router(*edges, first_turn=0):
    return Router("map-0", edges, threading.Event(), first_turn)


@given(st.integers(0, 30), st.lists(st.tuples(REPLICAS, BATCH_SIZES), min_size=1, max_size=3))
def test_each_reader_gets_every_item_once_and_its_replicas_get_them_by_turns(count, readers):
    edges = [make_edge(replicas, batch) for replicas, batch in readers]
    router = make_router(*edges)
    for item in range(count):
        router.send(item)
    router.flush()
    assert router.sent == count
    for edge in edges:
        for replica, queue in enumerate(edge.queues):
            batches = take_batches(queue)
            expected = list(range(replica, count, len(edge.queues)))
            assert [item for batch in batches for item in batch] == expected
            assert all(0 < len(batch) <= edge.batch for batch in batches)


@given(st.lists(KEYS, max_size=30), REPLICAS, BATCH_SIZES)
def test_items_of_one_key_go_to_one_replica_in_order_whoever_sends_them(keys, replicas, batch):
    edge = make_edge(replicas, batch)
    for sender in range(2):
        router = make_router(edge, first_turn=sender)
        for number, key in enumerate(keys):
            router.send((sender, number), key, "hash")
        router.flush()

    arrived = [take_items(queue) for queue in edge.queues]
    assert sum(map(len, arrived)) == 2 * len(keys)
    for items in arrived:
        own_keys = {keys[number] for _, number in items}
        numbers = [number for number, key in enumerate(keys) if key in own_keys]
        assert items == [(sender, number) for sender in range(2) for number in numbers]


def test_many_keys_are_spread_over_all_replicas():
    edge = make_edge(replicas=4, batch=100)
    router = make_router(edge)
    for key in range(0, 1600, 4):
        router.send(key, key, "hash")
    router.flush()
    assert all(len(take_items(queue)) > 50 for queue in edge.queues)


def test_a_broadcast_reaches_every_replica():
    edge = make_edge(replicas=3)
    make_router(edge).send("weights", strategy="broadcast")
    assert [take_items(queue) for queue in edge.queues] == [["weights"]] * 3


def test_senders_begin_their_turns_at_different_replicas():
    edge = make_edge(replicas=3)
    for sender in range(3):
        make_router(edge, first_turn=sender).send(sender)
    assert [take_items(queue) for queue in edge.queues] == [[0], [1], [2]]


def test_a_batch_leaves_when_it_is_full():
    edge = make_edge(batch=3)
    router = make_router(edge)
    for item in range(7):
        router.send(item)
    assert take_batches(edge.queues[0]) == [[0, 1, 2], [3, 4, 5]]


def test_large_items_do_not_wait_for_a_full_batch():
    edge = make_edge(batch=100)
    router = make_router(edge)
    for _ in range(5):
        router.send(bytes(600_000))
    assert [len(batch) for batch in take_batches(edge.queues[0])] == [2, 2]


def test_an_item_is_copied_when_it_is_sent():
    edge = make_edge(batch=10)
    router = make_router(edge)
    tokens = [1]
    router.send(tokens)
    tokens.append(2)
    router.flush()
    assert take_items(edge.queues[0]) == [[1]]


def test_the_stop_signal_follows_the_last_items_to_every_replica():
    edge = make_edge(replicas=2, batch=10, input_index=1)
    router = make_router(edge)
    router.send("last")
    router.send_stop_signal()
    stop = StopSignal("map-0", input_index=1)
    assert [take_batches(queue) for queue in edge.queues] == [[["last"], stop], [stop]]


def test_an_item_after_the_end_is_refused_and_not_lost_silently():
    router = make_router()
    router.send_stop_signal()
    with pytest.raises(MisuseError, match="map-0 has sent an item after it was closed"):
        router.send("late")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((threading.Lock(),), "lock"),
        (("item", ["a"], "hash"), "a key is text.*not list"),
        (("item", "a", "sticky"), "choose from round_robin, hash, broadcast"),
    ],
)
def test_what_cannot_be_routed_is_refused_and_not_counted(arguments, words):
    router = make_router()
    with pytest.raises(MisuseError, match=words):
        router.send(*arguments)
    assert router.sent == 0


@pytest.fixture
def stuck(monkeypatch):
    """Return a router to two replicas, with their queues. That of the first is full."""
    monkeypatch.setattr(router_module, "_SKIP_FULL_REPLICA_AFTER_S", 0)
    queues = [make_queue(maxsize=1), make_queue()]
    queues[0].put("earlier")
    aborted = threading.Event()
    yield Router("map-0", [Edge(queues, batch=3)], aborted), *queues
    aborted.set()


def test_a_batch_grows_behind_a_full_queue_and_then_others_take_its_turns(stuck):
    router, _, free = stuck
    for item in range(10):
        router.send(item)
        router.offer()
    assert take_items(free) == [1, 3, 5, 6, 7, 8, 9]


@pytest.mark.parametrize("strategy", ["round_robin", "hash"])
def test_items_with_a_strategy_wait_for_their_replica(stuck, strategy):
    router, full, free = stuck
    key = next(key for key in range(99) if hash_key(key) % 2 == 0)

    def send():
        for item in range(10):
            router.send(item, key, strategy)
        router.send_stop_signal()

    with ThreadPoolExecutor(1) as sender:
        sender.submit(send)
        while router.connections[0].blocked_since == math.inf:
            time.sleep(0.001)
        while full.get(PATIENCE_S) != StopSignal("map-0"):
            pass
    assert take_items(free) == ([] if strategy == "hash" else [1, 3, 5, 7, 9])


def test_a_mark_waits_only_for_its_own_items(stuck):
    router, full, _ = stuck
    marks = []
    for item in range(2):
        router.send(item)
        router.offer()
        marks.append(router.mark())
    assert [is_delivered() for is_delivered in marks] == [False, True]
    full.get()
    router.flush()
    assert marks[0]()


def test_the_error_of_a_batch_that_waited_reaches_the_sender():
    errors = [OSError("broken"), Timeout("full", 0)]

    class Breaks(QueueDescriptor):
        def put(self, item, timeout=None):
            raise errors.pop()

    router = make_router(Edge([make_queue(Breaks)]))
    router.send("item")
    with pytest.raises(OSError, match="broken"):
        router.flush()


def test_a_sender_gives_up_when_the_pipeline_is_aborted():
    aborted = threading.Event()
    aborted.set()
    with pytest.raises(Aborted):
        Router("map-0", [make_edge()], aborted).send("item")
