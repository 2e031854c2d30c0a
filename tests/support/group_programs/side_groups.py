"""Use side groups in a role of three ranks, on the CPU or with TEST_DEVICE=cuda on GPUs.

Each `check_` function runs on all ranks, and prints its name when it has passed.
"""

import os
import signal
import threading
import time

import psutil
import pytest
import torch

import runtime
from runtime.base import waits
from runtime.base.concurrency.futures import wait_for_all
from runtime.control.kv import GetKey
from runtime.control.public import ask_sync
from runtime.weights.control.messages import SideGroupSpec
from runtime.weights.process_groups.side_group import SideGroup, describe_participant

if runtime.current_worker().actor_info.restart_count:
    raise SystemExit(0)  # This is the rank that the last check has killed.

RANK = runtime.current_worker().actor_info.rank
DEVICE = torch.device("cpu")
if "TEST_DEVICE" in os.environ:
    # On two GPUs, ranks 1 and 2 share one. Only the ring has both as members.
    DEVICE = torch.device("cuda", min(RANK, torch.cuda.device_count() - 1))
ON_REAL_GPUS = "TEST_REAL_GPUS" in os.environ
LONG_S = 120.0
# This limit also holds for connecting, which takes the real NCCL seconds.
SHORT_S = 20 if ON_REAL_GPUS else 3


def until(condition):
    deadline = time.monotonic() + LONG_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def share(name, value):
    """Return the values that the three ranks give."""
    runtime.kv.put(f"{name}/{RANK}", value)
    return [next(runtime.kv.watch(f"{name}/{rank}")).value for rank in range(3)]


MEMBERS = share("members", describe_participant(DEVICE))
PEERS = [member.peer for member in MEMBERS]
PIDS = share("pids", os.getpid())


def join(name, ranks=(0, 1, 2), stall_timeout_s=LONG_S):
    spec = SideGroupSpec(name, tuple(MEMBERS[rank] for rank in ranks))
    return SideGroup(spec, DEVICE, stall_timeout_s)


def fill(size, value, device=DEVICE):
    return torch.full((size,), value, dtype=torch.uint8, device=device)


def greet(group, other_rank):
    other = PEERS[other_rank]
    greeting = fill(1, 9)
    group.exchange([(other, fill(1, RANK))], [(other, greeting)]).result()
    assert greeting.item() == other_rank


def count_resources():
    process = psutil.Process()
    return process.num_fds(), process.num_threads()


def check_rounds_arrive_in_order():
    threads = threading.enumerate()
    group = join("ring")
    # Members that share a GPU use gloo.
    device = DEVICE if torch.cuda.device_count() >= 3 else torch.device("cpu")
    assert group.device == device
    left, right = PEERS[RANK - 1], PEERS[(RANK + 1) % 3]
    received = [fill(size, 0, device) for size in (1 << 22, 0, 1, 1000)]
    rounds = [
        group.exchange([(right, fill(len(tensor), 10 * number + RANK, device))], [(left, tensor)])
        for number, tensor in enumerate(received)
    ]
    assert group.exchange([], []).result() is None
    assert all(each.done() for each in rounds)
    for number, tensor in enumerate(received):
        assert (tensor == 10 * number + (RANK - 1) % 3).all()

    assert threading.enumerate() == threads
    assert not torch.distributed.is_initialized()
    listening = [each for each in psutil.Process().net_connections() if each.status == "LISTEN"]
    if not ON_REAL_GPUS:  # The real NCCL chooses an interface itself.
        assert {each.laddr.ip for each in listening} <= {"127.0.0.1"}
    for peer, tensor in [("nobody", fill(1, 0, device)), (left, fill(4, 0, device)[::2])]:
        with pytest.raises(runtime.MisuseError):
            group.exchange([(peer, tensor)], [])

    runtime.barrier("ring")
    assert has_key("ring")
    runtime.barrier("ring")
    assert group.has_reached_members
    group.close("the test is over")
    assert not group.is_open
    with pytest.raises(runtime.PeerLostError, match="the test is over"):
        group.exchange([(right, fill(1, 0, device))], []).result()
    until(lambda: not has_key("ring"))


def check_a_late_link_that_fails_is_noticed():
    group = join("late link")
    assert not group.has_reached_members
    if RANK < 2:
        greet(group, 1 - RANK)
        assert group.has_reached_members
        group.exchange([], [(PEERS[2], fill(1, 0, group.device))])
        assert not group.has_reached_members
    runtime.barrier("late link")
    group.close("the test is over")


def has_key(group_id):
    """Return whether the first key of rank 0 is there, under gloo's name or under NCCL's."""
    keys = [f"@side-group/{group_id}/{key}" for key in ("0/0", "nccl")]
    return any(ask_sync(GetKey(key)).version for key in keys)


def check_a_member_that_never_comes():
    if RANK == 0:
        group = join("impatient", (1, 0), stall_timeout_s=0.2)
        with pytest.raises(runtime.PeerLostError, match=r"with t-1 could not .* 0.2 s") as caught:
            group.exchange([], [(PEERS[1], fill(1, 0))]).result()
        assert (caught.value.peer, caught.value.rank) == (PEERS[1], 1)
    elif RANK == 1:
        group = join("patient", (0, 1))
        future = group.exchange([], [(PEERS[0], fill(1, 0))])
        assert not wait_for_all([future], 0.2)
        assert waits.list_open_waits() == []
        group.close("given up")
        assert future.exception(0).reason == "given up"


def check_only_rounds_have_a_time_limit():
    if RANK == 2:
        return
    group = join("idle", (0, 1), stall_timeout_s=SHORT_S)
    greet(group, 1 - RANK)
    other = join("stalled", (0, 1), stall_timeout_s=SHORT_S)
    greet(other, 1 - RANK)
    # Both only receive. Meanwhile the first group is idle for longer than its limit.
    with pytest.raises(runtime.PeerLostError, match=f"with t-{1 - RANK}"):
        other.exchange([], [(PEERS[1 - RANK], fill(1, 0))]).result()
    greet(group, 1 - RANK)
    runtime.kv.put(f"greeted/{RANK}", True)
    next(runtime.kv.watch(f"greeted/{1 - RANK}"))
    group.close("the test is over")


def check_closing_races_with_posting():
    if RANK == 2:
        return
    for number in range(10):
        group = join(f"race {number}", (0, 1), stall_timeout_s=SHORT_S)
        greet(group, 1 - RANK)
        tensors = [fill(1 << 20, RANK) for _ in range(8)]
        runtime.kv.put(f"race {number}/{RANK}", True)
        next(runtime.kv.watch(f"race {number}/{1 - RANK}"))
        if RANK == 1:
            rounds = [group.exchange([(PEERS[0], tensor)], []) for tensor in tensors]
            next(runtime.kv.watch(f"closed {number}"))
            group.close("the receiver has closed")
            continue
        rounds = [group.exchange([], [(PEERS[1], tensor)]) for tensor in tensors]
        time.sleep(number * 0.0005)
        group.close("in the midst")
        assert all(each.done() for each in rounds)
        for tensor in tensors:
            tensor.fill_(7)
        time.sleep(0.02)
        assert all((tensor == 7).all() for tensor in tensors)
        runtime.kv.put(f"closed {number}", True)


def begin_large_transfer(name, sender, stall_timeout_s):
    """Return rank 0's group, tensor and future, when it has frozen `sender` in mid-message."""
    group = join(name, (0, sender), stall_timeout_s)
    greet(group, sender - RANK)
    tensor = fill(128 << 20, RANK)
    if sender == RANK:
        return group, tensor, group.exchange([(PEERS[0], tensor)], [])
    future = group.exchange([], [(PEERS[sender], tensor)])
    # This races with the transfer on purpose. The stand-in GPU does not check such an alias.
    alias = torch.from_dlpack(torch.to_dlpack(tensor))
    until(lambda: alias[0].item())
    os.kill(PIDS[sender], signal.SIGSTOP)
    return group, tensor, future


def check_a_sender_that_thaws_writes_nothing():
    if RANK == 2:
        return
    group, tensor, future = begin_large_transfer("thaw", sender=1, stall_timeout_s=SHORT_S)
    if RANK == 1:
        future.exception()
        runtime.kv.put("thawed", True)
    else:
        group.close("frozen")
        tensor.zero_()
        os.kill(PIDS[1], signal.SIGCONT)
        next(runtime.kv.watch("thawed"))
        assert not tensor.any()
    group.close("the test is over")


def check_nothing_is_left():
    if ON_REAL_GPUS:
        return  # CUDA and NCCL keep threads and descriptors of their own.
    until(lambda: all(now <= then for now, then in zip(count_resources(), AT_FIRST, strict=True)))


def check_a_death_closes_the_group():
    if RANK == 1:
        return
    group, _, future = begin_large_transfer("death", sender=2, stall_timeout_s=3600)
    if RANK == 2:
        time.sleep(LONG_S)
    os.kill(PIDS[2], signal.SIGKILL)
    until(lambda: not group.is_open)
    wait_for_all([future])
    # The process then exits with a thread left behind in the backend.
    with pytest.raises(runtime.PeerLostError, match="t-2"):
        join("too late", (0, 2)).exchange([], []).result()


if __name__ == "__main__":
    fill(1, 0)
    AT_FIRST = count_resources()
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            runtime.barrier(name)
            check()
            print("passed", name, flush=True)
