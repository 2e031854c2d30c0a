"""Check the rules of NCCL with three ranks on two GPUs: ranks 0 and 2 share the first."""

import itertools
import multiprocessing
import os
import tempfile
import threading

import pytest
import torch
import torch.distributed as dist

RANKS = 3
BOTH = "cpu:gloo,cuda:nccl"
DUPLICATE = "Duplicate GPU detected : rank 0 and rank 2"


def all_reduce(device, group=None):
    tensor = torch.ones(1, device=device)
    dist.all_reduce(tensor, group=group)
    return tensor.item()


def check_lazy_connect(init, rank, device):
    init(BOTH)
    assert all_reduce("cpu") == 3
    with pytest.raises(dist.DistBackendError, match=DUPLICATE):
        all_reduce(device)

    apart = dist.new_group([0, 1])
    together = dist.new_group([0, 2])
    if rank in (0, 1):
        assert all_reduce(device, apart) == 2
    if rank in (0, 2):
        with pytest.raises(dist.DistBackendError, match="Duplicate GPU detected"):
            all_reduce(device, together)
    assert all_reduce(device, dist.new_group(backend="gloo")) == 3


def check_nccl_alone(init, rank, device):
    init("nccl")
    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        all_reduce("cpu")
    with pytest.raises(dist.DistBackendError, match=DUPLICATE):
        dist.barrier()


def check_other_hosts_have_other_gpus(init, rank, device):
    os.environ["NCCL_HOSTID"] = f"host{rank // 2}"
    init(BOTH, device_id=device)
    assert all_reduce(device) == 3
    dist.barrier()

    received = torch.empty(1, device=device)
    sending = dist.isend(torch.full((1,), float(rank), device=device), (rank + 1) % RANKS)
    dist.recv(received, (rank - 1) % RANKS)
    sending.wait()
    assert received.item() == (rank - 1) % RANKS
    del os.environ["NCCL_HOSTID"]


def check_eager_connect(init, rank, device):
    with pytest.raises(dist.DistBackendError, match=DUPLICATE):
        init(BOTH, device_id=device)


def check_hang(init, rank, device):
    os.environ["NCCL_HOSTID"] = f"host{rank}"
    os.environ["NCCL_STANDIN_HANG"] = "1"
    init(BOTH)
    assert all_reduce("cpu") == 3
    connecting = threading.Thread(target=all_reduce, args=[device], daemon=True)
    connecting.start()
    connecting.join(1)
    assert connecting.is_alive()


def run_rank(rank, folder, barrier):
    device = torch.device("cuda", rank % 2)
    torch.cuda.set_device(device)
    numbers = itertools.count()

    def init(backend, **options):
        store = dist.FileStore(f"{folder}/{next(numbers)}")
        dist.init_process_group(backend, store=store, rank=rank, world_size=RANKS, **options)

    for check in (
        check_lazy_connect,
        check_nccl_alone,
        check_other_hosts_have_other_gpus,
        check_eager_connect,
        check_hang,
    ):
        if dist.is_initialized():
            dist.destroy_process_group()
        try:
            check(init, rank, device)
        except BaseException:
            barrier.abort()
            raise
        barrier.wait()


if __name__ == "__main__":
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(RANKS)
    with tempfile.TemporaryDirectory() as folder:
        ranks = [context.Process(target=run_rank, args=(n, folder, barrier)) for n in range(RANKS)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    assert [process.exitcode for process in ranks] == [0] * RANKS
    print("all rules hold")
