"""No step of a hang report costs waiters times awaited workers."""

import json

import pytest

from runtime.base.messages import decode, encode
from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.conclusions import conclude
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.screens import format_verdict
from runtime.diagnosis.stalls import StallTracker
from runtime.diagnosis.verdicts import Verdict, WorkerWait, pack_waits, unpack_waits
from runtime.diagnosis.wait_graph import list_waits
from runtime.status.history import event_log
from tests.support.simulated_looks import make_role, make_trainers, take_looks
from tests.support.work_counters import LineCounter


def wait_in_collective(half):
    trainers = make_trainers(2 * half)
    for trainer in trainers[:half]:
        trainer.run("load_batch", 88)
    for trainer in trainers[half:]:
        trainer.enter()
    return trainers


def wait_at_barrier(half):
    trainers = make_trainers(2 * half)
    late = tuple(trainer.run("load_batch", 88).name for trainer in trainers[:half])
    for trainer in trainers[half:]:
        trainer.wait("barrier", late)
    return trainers


def wait_for_producers_that_never_began(half):
    trainers = make_trainers(half)
    for trainer in trainers:
        trainer.wait("queue get", ["trainer-0"], queue="samples")
    trainers[-1].activity["step"] = 5
    producers = make_role("rollout", half)
    for producer in producers:
        producer.run("load_model", 7).activity["idle_s"] = None
    names = tuple(producer.name for producer in producers)
    trainers[0].queues.append(QueueLevel("samples", "trainer-0", 0, 64, names))
    return trainers + producers


STALLS = [wait_in_collective, wait_at_barrier, wait_for_producers_that_never_began]


@pytest.mark.parametrize("make_workers", STALLS)
def test_judging_a_stall_is_linear_when_half_of_the_workers_wait_for_the_others(make_workers):
    def count_lines(half):
        looks = take_looks(make_workers(half), 1)
        activities = [worker.activity for worker in looks[0].workers]
        tracker = StallTracker(30.0)
        with LineCounter() as lines:
            tracker.update(activities, {"trainer": RoleState(), "rollout": RoleState()}, 1000.0)
            tracker.excuse_waiting_roles(["trainer"], list_waits(looks[0]), [])
            verdict = conclude(looks, tracker.list_stalls())
            format_verdict(verdict, "job")
        assert len(verdict.culprits) == half
        return lines.count

    assert count_lines(256) < 8.1 * count_lines(32)


@pytest.mark.parametrize("make_workers", STALLS)
def test_a_list_that_waits_share_is_sent_once(make_workers):
    def count_bytes(half):
        (look,) = take_looks(make_workers(half), 1)
        waits = list_waits(look)
        sent = encode(pack_waits(waits))
        received = unpack_waits(decode(sent, list[WorkerWait]))
        assert received == waits
        assert received[0].on is received[-1].on
        assert all("shares_on_with" not in wait for wait in encode(received))
        return len(json.dumps(sent))

    assert count_bytes(256) < 8.5 * count_bytes(32)


def test_the_event_log_does_not_encode_waits_that_cannot_fit(tmp_path, monkeypatch):
    late = [f"trainer-{rank}" for rank in range(2048)]
    waits = [WorkerWait(f"waiter-{rank}", "barrier", "epoch", late, 9.0) for rank in range(2048)]
    encoded = []
    monkeypatch.setattr(event_log, "encode", lambda event: encoded.append(event) or encode(event))
    path = tmp_path / "events"
    event = event_log.JobEvent("verdict", "a hang", verdict=Verdict("hang", waits=waits))
    event_log.append_events(str(path), [event])

    assert [len(event.verdict.waits) for event in encoded] == [0]
    (stored,) = event_log.parse_events(path.read_bytes())
    assert stored.verdict.notes == ["this verdict was too large to be stored in full"]
