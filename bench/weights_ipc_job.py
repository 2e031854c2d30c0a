"""Move 8 GiB of weights from a trainer to an engine on the same GPU, for `bench.weights`.

`ipc` is our own rewrite of verl's way. For each version the trainer allocates one bucket on the GPU
and shares it by CUDA IPC. The two processes fill and read the bucket in turn, and then free it.
`pcie` moves no weights. It copies as many bytes to pinned memory and back, which is the limit for a
way that keeps a version in the host's memory.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
import zmq
from torch.multiprocessing.reductions import reduce_tensor

import runtime
from bench import timing
from bench.weights_model import DTYPE

SHAPE = (4096, 4096)
WEIGHTS_IN_BUCKET = 32
"""A bucket has 1 GiB."""
VERSIONS = 6
SOCKET_ADDRESS = "ipc://buckets"
SOCKET_LIMIT_MS = 30_000


def make_weights() -> dict[str, torch.Tensor]:
    count = timing.scale_count(256, least=2)
    return {f"layer{n}": torch.empty(SHAPE, dtype=DTYPE, device="cuda") for n in range(count)}


def make_bucket(weight_count: int, **options: Any) -> torch.Tensor:
    return torch.empty(min(weight_count, WEIGHTS_IN_BUCKET), *SHAPE, dtype=DTYPE, **options)


def create_socket(kind: int) -> zmq.Socket[bytes]:
    socket = zmq.Context.instance().socket(kind)
    socket.rcvtimeo = SOCKET_LIMIT_MS
    socket.linger = 0
    return socket


def release_buckets() -> None:
    """Give the memory of freed buckets back to CUDA, as verl does for its engine's cache."""
    torch.cuda.ipc_collect()
    torch.cuda.empty_cache()


def time_versions(move: Callable[[int], object], prepare: Callable[[int], object]) -> list[float]:
    """Return the seconds of `move(version)` for each version. `prepare` is not timed."""
    durations = []
    for version in range(1, VERSIONS + 1):
        prepare(version)
        torch.cuda.synchronize()
        began = time.perf_counter()
        move(version)
        torch.cuda.synchronize()
        durations.append(time.perf_counter() - began)
    return durations


class Engine:
    def __init__(self) -> None:
        self._weights = make_weights()
        self._receiver = runtime.WeightReceiver("policy", self._weights)
        self._socket = create_socket(zmq.REP)
        self._socket.bind(SOCKET_ADDRESS)

    @runtime.rpc
    def update(self, version: int) -> None:
        self._receiver.update(min_version=version)
        torch.cuda.synchronize()

    @runtime.rpc
    def receive_by_ipc(self) -> None:
        rebuild, arguments = self._socket.recv_pyobj()
        bucket = rebuild(*arguments)
        self._socket.send(b"")
        while names := self._socket.recv_pyobj():
            for position, name in enumerate(names):
                self._weights[name].copy_(bucket[position], non_blocking=True)
            torch.cuda.synchronize()
            self._socket.send(b"")
        del bucket
        release_buckets()
        self._socket.send(b"")

    @runtime.rpc
    def read_corners(self) -> set[float]:
        """Return the first and the last value of each weight."""
        return {weight[end, end].item() for weight in self._weights.values() for end in (0, -1)}


class Trainer:
    def __init__(self) -> None:
        self._weights = make_weights()
        self._engine = runtime.RoleGroup("engine")

    def run(self) -> None:
        way = runtime.current_worker().job_info.user_config["way"]
        # The clock must not include the start of the engine.
        self._engine.call("read_corners").result()
        first_s, _, *later_s = getattr(self, f"measure_{way}")()
        figures = {timing.LATER_SYNC: statistics.median(later_s), timing.FIRST_SYNC: first_s}
        timing.write_figures(figures)

    def measure_sender(self) -> list[float]:
        def publish_and_update(version: int) -> None:
            sender.publish(version)
            self._engine.call("update", version).result()

        with runtime.WeightSender("policy", self._weights) as sender:
            return self._time_and_check(publish_and_update)

    def measure_ipc(self) -> list[float]:
        def ask(message: object) -> None:
            socket.send_pyobj(message)
            socket.recv()

        def send(_version: int) -> None:
            received = self._engine.call("receive_by_ipc")
            bucket = make_bucket(len(self._weights), device="cuda")
            ask(reduce_tensor(bucket))
            for names in itertools.batched(self._weights, WEIGHTS_IN_BUCKET):
                for position, name in enumerate(names):
                    bucket[position].copy_(self._weights[name], non_blocking=True)
                torch.cuda.synchronize()
                ask(names)
            ask(())
            del bucket
            release_buckets()
            received.result()

        with create_socket(zmq.REQ) as socket:
            socket.connect(SOCKET_ADDRESS)
            return self._time_and_check(send)

    def measure_pcie(self) -> list[float]:
        pinned = make_bucket(len(self._weights), pin_memory=True)
        pairs = list(zip(self._weights.values(), itertools.cycle(pinned)))

        def copy_there_and_back(_version: int) -> None:
            for on_gpu, on_host in pairs:
                on_host.copy_(on_gpu, non_blocking=True)
            for on_gpu, on_host in pairs:
                on_gpu.copy_(on_host, non_blocking=True)

        return time_versions(copy_there_and_back, self._train)

    def _time_and_check(self, move: Callable[[int], object]) -> list[float]:
        durations = time_versions(move, self._train)
        [corners] = self._engine.call("read_corners").result()
        if corners != {VERSIONS}:
            raise RuntimeError(f"version {VERSIONS} has arrived as {corners}")
        return durations

    def _train(self, version: int) -> None:
        # Copy the values instead of filling them in, since the emulated driver runs no kernels.
        values = torch.full(SHAPE, version, dtype=DTYPE).cuda()
        for weight in self._weights.values():
            weight.copy_(values)
