"""Run the part of `torch.distributed.rpc` of `bench.hosts` on one test host."""

from __future__ import annotations

import multiprocessing
import queue
import socket
from collections.abc import Callable
from typing import Any

import numpy
import torch
from torch.distributed import rpc

from bench import hosts_work as work

PORT = 29600
CALLER = "caller"
_items: queue.Queue[torch.Tensor] = queue.Queue(work.QUEUE_SIZE)


def convert_arrays(value: Any) -> Any:
    """Wrap arrays in tensors, without a copy. torch has its fast way only for those."""
    if isinstance(value, list):
        return [convert_arrays(item) for item in value]
    return torch.from_numpy(value) if isinstance(value, numpy.ndarray) else value


def put_item(item: torch.Tensor) -> None:
    _items.put(item)


class Worker(work.Worker):
    def take(self, value: Any) -> int:
        is_reference = isinstance(value, rpc.PyRRef)
        return super().take(value.to_here() if is_reference else value)

    def give(self, size: int) -> Any:
        return convert_arrays(super().give(size))

    def open_queue(self) -> Callable[[Any], object]:
        return lambda item: rpc.rpc_sync(CALLER, put_item, (item,))


def handle(method: str, *args: Any) -> Any:
    return getattr(Worker(), method)(*args)


class Caller(work.Caller):
    def call(self, rank: int, method: str, *args: Any) -> Any:
        return rpc.rpc_async(f"worker{rank}", handle, (method, *map(convert_arrays, args)))

    def wait(self, call: Any) -> Any:
        return call.wait()

    def put(self, value: Any) -> Any:
        return rpc.RRef(convert_arrays(value))

    def get_item(self) -> Any:
        return _items.get()


def join(name: str, rank: int) -> None:
    # torch chooses these transports between real hosts without InfiniBand. Test hosts share a
    # kernel, so here it would choose shared memory.
    options = rpc.TensorPipeRpcBackendOptions(
        num_worker_threads=8,
        init_method=f"tcp://{work.CALLER_HOST}:{PORT}",
        _transports=["uv"],
        _channels=["mpt_uv", "basic"],
    )
    rpc.init_rpc(name, rank=rank, world_size=1 + work.WORKERS, rpc_backend_options=options)


def serve(rank: int) -> None:
    join(f"worker{rank}", 1 + rank)
    rpc.shutdown()  # This answers calls until the caller shuts down too.


if __name__ == "__main__":
    if socket.gethostname() == work.CALLER_HOST:
        join(CALLER, 0)
        work.serve_cases(Caller())
    else:
        for worker_rank in range(work.WORKERS):
            multiprocessing.get_context("fork").Process(target=serve, args=(worker_rank,)).start()
