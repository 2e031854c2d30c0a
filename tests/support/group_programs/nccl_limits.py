"""Check what is special about NCCL, in a role of two ranks on GPUs.

Each `check_` function runs on both ranks, and prints its name when it has passed. With
ONLY_CHECK, only the function of that name runs.
"""

import os
import threading
import time
from unittest import mock

import msgspec
import pytest
import standin
import torch

import runtime
from runtime.base.concurrency.futures import wait_for_all
from runtime.weights.control.messages import SideGroupSpec
from runtime.weights.process_groups.side_group import (
    SideGroup,
    _read_backend_setting,
    describe_participant,
)
from tests.support.gpus import are_gpus_posed, are_gpus_real

RANK = runtime.current_worker().actor_info.rank
OWN_GPU = torch.device("cuda", RANK)
SHARED_GPU = torch.device("cuda", 0)


def join(name, device, stall_timeout_s=120, **lies):
    """Return a group of both ranks, and the other rank's peer."""
    runtime.kv.put(f"{name}/{RANK}", msgspec.structs.replace(describe_participant(device), **lies))
    members = tuple(next(runtime.kv.watch(f"{name}/{rank}")).value for rank in range(2))
    return SideGroup(SideGroupSpec(name, members), device, stall_timeout_s), members[1 - RANK].peer


def swap(group, other):
    """Begin to swap the ranks' numbers, and return the future and the tensor that receives."""
    sent = torch.full((1,), RANK, device=group.device)
    received = torch.full((1,), -1, device=group.device)
    return group.exchange([(other, sent)], [(other, received)]), received


def check_ranks_on_one_gpu_use_gloo():
    group, other = join("shared", SHARED_GPU)
    assert group.device == torch.device("cpu")
    future, received = swap(group, other)
    future.result()
    assert received.item() == 1 - RANK


def check_the_setting_of_one_member_forces_gloo():
    _read_backend_setting.cache_clear()
    with mock.patch.dict(os.environ, RUNTIME_WEIGHTS_BACKEND="gloo" if RANK == 0 else "auto"):
        group, other = join("forced", OWN_GPU)
    _read_backend_setting.cache_clear()
    assert group.device == torch.device("cpu")
    future, received = swap(group, other)
    future.result()
    assert received.item() == 1 - RANK


def check_a_round_follows_the_gpu():
    group, other = join("busy", OWN_GPU)
    swap(group, other)[0].result()
    sent, received = torch.zeros(2, 1, device=OWN_GPU)
    with torch.cuda.device(OWN_GPU):
        standin.busy(0.5)
    queued_work = torch.cuda.current_stream(OWN_GPU).record_event()
    future = group.exchange([(other, sent)], [(other, received)])
    threads = []
    future.add_done_callback(lambda _: threads.append((threading.get_ident(), standin.physical())))
    future.result()
    assert queued_work.query()
    while not threads:
        time.sleep(0.001)
    ((thread, gpu),) = threads
    assert thread == threading.get_ident() or gpu == standin.physical(RANK)
    with pytest.raises(runtime.MisuseError, match=f"on cuda:{RANK}"):
        group.exchange([(other, torch.zeros(1))], [])


def check_a_refusal_of_nccl_is_reported():
    if are_gpus_posed():
        return  # NCCL takes each process that sees several posed GPUs for a host of its own.
    group, other = join("duplicate", SHARED_GPU, gpu=f"a text of rank {RANK}")
    with pytest.raises(runtime.PeerLostError, match=r"(?s)NCCL group .*Duplicate GPU"):
        swap(group, other)[0].result()


def check_a_connect_that_hangs_is_left_behind():
    if are_gpus_real():
        return  # Only the stand-in's NCCL can be told to hang.
    os.environ["NCCL_STANDIN_HANG"] = "1"
    group, other = join("hanging", OWN_GPU, stall_timeout_s=0.5)
    with pytest.raises(runtime.PeerLostError, match=r"could not connect within 0\.5 s"):
        swap(group, other)[0].result()
    group, other = join("given up", OWN_GPU)
    future, _ = swap(group, other)
    assert not wait_for_all([future], 0.2)
    group.close("given up")
    assert future.done()


if __name__ == "__main__":
    prefix = os.environ.get("ONLY_CHECK", "check_")
    for name, check in list(globals().items()):
        if name.startswith(prefix):
            check()
            runtime.barrier(name)
            print("passed", name, flush=True)
