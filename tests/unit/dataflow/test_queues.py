"""`QueueDescriptor`, for the queues of one process."""

import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from runtime import MisuseError, Timeout
from runtime.dataflow import QueueDescriptor
from runtime.dataflow.queues import Aborted
from tests.unit.dataflow.support import PATIENCE_S, make_queue, take_all


def test_every_copy_of_a_descriptor_names_the_same_queue():
    queue = make_queue().create()
    queue.clone().put(1)
    pickle.loads(pickle.dumps(queue)).put(2)
    QueueDescriptor.from_dict(queue.to_dict()).put(3)
    assert [queue.get(0) for _ in range(3)] == [1, 2, 3]


def test_a_clone_with_another_id_is_another_queue_of_the_same_size():
    queue = make_queue(maxsize=7)
    other = queue.clone("other")
    queue.put(1)
    assert other.maxsize == 7
    assert take_all(other) == []


def test_a_full_queue_and_an_empty_one_time_out():
    queue = make_queue(maxsize=1)
    with pytest.raises(Timeout, match="still empty"):
        queue.get(timeout=0)
    queue.put(1)
    with pytest.raises(Timeout, match="still full"):
        queue.put(2, timeout=0)


def test_discarding_a_queue_drops_what_is_in_it():
    queue = make_queue()
    queue.put(1)
    queue.discard()
    assert take_all(queue) == []


def test_the_queue_of_another_process_is_refused_and_not_made_anew():
    foreign = replace(make_queue(), pid=os.getpid() + 1)
    with pytest.raises(MisuseError, match="shared=True"):
        foreign.put(1)


def test_a_writer_waits_for_room_and_loses_nothing():
    queue = make_queue(maxsize=1)
    aborted = threading.Event()
    with ThreadPoolExecutor(1) as writer:
        for item in range(20):
            writer.submit(queue.deliver, item, aborted)
        try:
            assert [queue.get(PATIENCE_S) for _ in range(20)] == list(range(20))
        finally:
            aborted.set()


def test_tasks_stop_waiting_when_the_pipeline_is_aborted():
    full = make_queue(maxsize=1)
    full.put(1)
    aborted = threading.Event()
    with ThreadPoolExecutor(2) as tasks:
        writing = tasks.submit(full.deliver, 2, aborted)
        reading = tasks.submit(make_queue().lease, aborted)
        aborted.set()
    assert isinstance(writing.exception(), Aborted)
    assert isinstance(reading.exception(), Aborted)
