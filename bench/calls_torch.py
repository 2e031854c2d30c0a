"""Run the side of `torch.distributed.rpc` of `bench.calls`."""

from __future__ import annotations

import multiprocessing
import os

import torch
from torch.distributed import rpc

from bench import calls_work as work
from bench import timing


def join(name: str, rank: int) -> None:
    options = rpc.TensorPipeRpcBackendOptions(num_worker_threads=8)
    rpc.init_rpc(name, rank=rank, world_size=2, rpc_backend_options=options)


def serve() -> None:
    join("server", rank=1)
    rpc.shutdown()  # This answers calls until the caller shuts down too.


def call_echo_for_each(numbers: list[int]) -> list[int]:
    calls = [rpc.rpc_async("server", work.echo, args=(number,)) for number in numbers]
    return torch.futures.wait_all(calls)


def measure() -> dict[str, float]:
    # The port is free, since the program has a network namespace to itself.
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500", TP_SOCKET_IFNAME="lo")
    server = multiprocessing.get_context("fork").Process(target=serve)
    server.start()
    join("caller", rank=0)

    # torch has its fast way for tensors, and would pickle an array.
    tensor = torch.from_numpy(work.ARRAY)
    figures = work.measure_blocking_calls(
        lambda number: rpc.rpc_sync("server", work.echo, args=(number,)),
        call_echo_for_each,
        lambda: rpc.rpc_sync("server", work.add_up, args=(tensor,)),
    )
    rpc.shutdown()
    server.join()
    return figures


if __name__ == "__main__":
    timing.write_figures(measure())
