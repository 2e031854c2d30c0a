"""A replica that fails all its items gets its own share, and not that of the others."""

import threading

import pytest

from runtime.dataflow import Router, failing_replicas
from runtime.dataflow import router as router_module
from runtime.dataflow.router import Edge
from tests.unit.dataflow.support import make_queue, take_items


def test_a_replica_is_flagged_from_three_failures_until_a_result_or_its_end(env):
    flags = []
    queues = set()

    class Invert:
        def execute(self, item):
            queues.add(self.ctx.input_qd)
            if self.ctx.parallel_index == 0:
                flags.append(failing_replicas.is_flagged(self.ctx.input_qd))
            return 1 / item

    # The replicas take turns, so each gets these numbers, in batches of one.
    numbers = [0, 0, 0, 1, 0, 0, 0]
    twice = [number for number in numbers for _ in range(2)]
    items = env.from_collection(twice).key_by(str, strategy="round_robin")
    items.sink(Invert, parallelism=2, queue_size=1, on_error="skip")
    env.submit()
    assert flags == [False, False, False, True, False, False, False]
    assert [failing_replicas.is_flagged(queue) for queue in queues] == [False, False]


@pytest.mark.parametrize("has_waited_long", [False, True])
def test_the_share_of_a_stuck_replica_goes_to_a_failing_one_only_after_long(
    monkeypatch, has_waited_long
):
    monkeypatch.setattr(router_module, "_SKIP_FULL_REPLICA_AFTER_S", 0)
    monkeypatch.setattr(router_module, "_TRY_FAILING_REPLICA_AFTER_S", 0 if has_waited_long else 99)
    monkeypatch.setattr(failing_replicas, "_local_flags", set())
    stuck, failing, healthy = make_queue(maxsize=1), make_queue(), make_queue()
    stuck.put("earlier")
    failing_replicas.set_flag(failing, True)

    aborted = threading.Event()
    router = Router("map-0", [Edge([stuck, failing, healthy])], aborted)
    try:
        for item in range(9):
            router.send(item)
    finally:
        aborted.set()
    assert take_items(failing) == ([1, 3, 4, 7] if has_waited_long else [1, 4, 7])
    assert len(take_items(healthy)) == (4 if has_waited_long else 5)
