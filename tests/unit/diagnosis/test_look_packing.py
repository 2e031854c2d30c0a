"""A packed look arrives whole, and is small."""

from __future__ import annotations

import msgpack

from runtime.base.messages import decode, encode
from runtime.base.wait_records import OpenWait
from runtime.diagnosis.look_packing import PackedLook, pack_look, unpack_look
from runtime.diagnosis.looks import ChildLook, JobLook, WorkerActivity, WorkerLook
from runtime.diagnosis.worker_state import StackFrame, ThreadStack, WorkerState


def test_a_look_at_512_workers_with_deep_stacks_arrives_whole_in_under_a_megabyte() -> None:
    path = "/env/lib/python3.11/site-packages/torch/nn/modules/module.py"
    deep = tuple(StackFrame(path, line, "_call_impl") for line in range(200))
    workers = []
    for rank in range(512):
        own_frames = (StackFrame("/run/train.py", rank % 7, "main"), *deep[: rank % 3])
        stacks = (ThreadStack("main", own_frames), ThreadStack("pool", deep), ThreadStack("", ()))
        child = ChildLook(rank, "loader", "asleep", stacks=(ThreadStack("main", deep),))
        activity = WorkerActivity(f"trainer-{rank}", "trainer", rank, "h1", rank)
        workers.append(WorkerLook(activity, "asleep", state=WorkerState(stacks), children=(child,)))
    look = JobLook(workers, {"h2": ["reward-0"]}, ["reward-1"])

    data = msgpack.packb(encode(pack_look(look)))
    assert len(data) < 1_000_000
    assert unpack_look(decode(msgpack.unpackb(data), PackedLook)) == look


def test_a_list_of_awaited_workers_that_many_waits_share_travels_once() -> None:
    late = tuple(f"late-{rank}" for rank in range(64))
    workers = []
    for rank in range(64):
        waits = (OpenWait("lock", "a", (f"holder-{rank}",)), OpenWait("barrier", "b", late))
        activity = WorkerActivity(f"trainer-{rank}", "trainer", rank, "h1", rank)
        workers.append(WorkerLook(activity, "asleep", state=WorkerState(waits=waits)))
    look = JobLook(workers)

    data = msgpack.packb(encode(pack_look(look)))
    assert data.count(b"late-63") == 1
    assert unpack_look(decode(msgpack.unpackb(data), PackedLook)) == look
