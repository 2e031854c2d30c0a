"""Tell the GPUs of all hosts apart, and refuse ranks that share one, as NCCL does."""

import os
import socket

import torch

import standin


def name_gpu(device):
    """Return a text that is equal exactly for the same GPU of the same host."""
    host = os.environ.get("NCCL_HOSTID", socket.gethostname())
    return f"{standin.physical(device)} of {host}"


def publish(store, rank, device):
    store.set(str(rank), name_gpu(device))


def refuse_duplicates(store, ranks):
    owners = {}
    for rank in ranks:
        gpu = store.get(str(rank)).decode()
        if gpu in owners:
            raise torch.distributed.DistBackendError(
                "NCCL error: invalid usage (run with NCCL_DEBUG=WARN for details)\n"
                "ncclInvalidUsage: This usually reflects invalid usage of NCCL library.\n"
                "Last error:\n"
                f"Duplicate GPU detected : rank {owners[gpu]} and rank {rank} "
                f"both on CUDA device {gpu}"
            )
        owners[gpu] = rank
