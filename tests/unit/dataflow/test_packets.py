"""Keys: equal ones go the same way, and are equal where they arrive."""

import pickle
import threading
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import numpy as np
import pytest
import torch

from runtime.dataflow import QueueDescriptor, Router
from runtime.dataflow.packets import unpack
from runtime.dataflow.router import Edge

NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    "keys",
    [
        (3, Decimal("3.0"), np.int64(3), np.array(3), torch.tensor(3)),
        (0.5, Decimal("0.50")),
        (("a", 3), ("a", torch.tensor(3))),
        (NOON, NOON.astimezone(timezone(timedelta(hours=2)))),
        (date(2020, 1, 1), NOON.date()),
        (UUID(int=7), UUID(int=7)),
    ],
)
def test_equal_keys_meet_in_one_dict(keys):
    queues = [QueueDescriptor(f"keys.{n}") for n in range(31)]
    router = Router("r", [Edge(queues, batch=99)], threading.Event())
    for key in keys:
        router.send("item", key, "hash")
    router.flush()
    batches = [queue.get()[1] for queue in queues if queue.get_queue().qsize()]
    for queue in queues:
        queue.discard()
    assert [{unpack(key) for _, key, _ in pickle.loads(one)} for one in batches] == [{keys[0]}]
