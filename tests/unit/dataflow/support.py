"""Queues for tests of routers and tasks, and their content as plain values."""

import itertools
import pickle

from runtime.dataflow import QueueDescriptor, StopSignal
from runtime.dataflow.packets import unpack

PATIENCE_S = 30
"""How long a test waits for what must happen."""

_numbers = itertools.count()


def make_queue(kind=QueueDescriptor, maxsize=1024):
    return kind(f"test.{next(_numbers)}", maxsize)


def take_all(queue):
    """Return what is in the queue, and forget the queue."""
    entries = list(queue.get_queue().queue)
    queue.discard()
    return entries


def take_batches(queue):
    """Return the items of each batch in the queue. Stop signals stay as they are."""
    batches = []
    for entry in take_all(queue):
        if isinstance(entry, StopSignal):
            batches.append(entry)
        else:
            _, packets = entry
            batches.append([unpack(payload) for payload, _, _ in pickle.loads(packets)])
    return batches


def take_items(queue):
    batches = [batch for batch in take_batches(queue) if not isinstance(batch, StopSignal)]
    return [item for batch in batches for item in batch]
