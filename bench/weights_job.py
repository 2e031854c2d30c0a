"""Move weights from the role `trainer` to the role `replica` in one way, for `bench.weights`.

With one rank, a role has a plain model. With more, the trainers use FSDP2, and the replica is
tensor-parallel, with layers that are cut by rows and by columns in turn. The models are on
GPUs unless the job's `device_type` is the CPU.
"""

from __future__ import annotations

from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import runtime
from bench import timing
from bench.weights_model import fill_model, make_model, measure_rate, read_corners
from runtime import RoleGroup, rpc


def get_device_type() -> str:
    """Return where the models are. The runtime has set each rank's current GPU."""
    return "cuda" if "nccl" in dist.get_backend() else "cpu"


def measure_bare_nccl() -> None:
    """Send the weights from rank 0 of a role to rank 1, with nothing but torch's NCCL."""
    model = make_model(device="cuda")
    is_sender = dist.get_rank() == 0

    def train(version: int) -> None:
        if is_sender:
            fill_model(model, version)
        dist.barrier()

    def move(_version: int) -> list[set[float]]:
        if is_sender:
            receipts = [dist.isend(weight, 1) for weight in model.parameters()]
        else:
            receipts = [dist.irecv(weight, 0) for weight in model.parameters()]
        for receipt in receipts:
            receipt.wait()
        return [] if is_sender else [read_corners(model)]

    rate = measure_rate(train, move)
    # Only the receiver knows when the last byte has arrived.
    if not is_sender:
        timing.write_figures({timing.TRANSFER: rate, timing.WHOLE_STEP: rate})


def make_bare_group(rank: int, size: int = 2) -> Any:
    """Join the gloo group of the first trainer, which is its rank 0, and the replica's ranks."""
    # The runs on test hosts share a folder, and a store's file may outlive its job.
    job_id = runtime.current_worker().job_info.job_id
    store = dist.FileStore(f"store-{job_id}", size)
    return dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=60))


def load_own_part(parameter: Any, whole: torch.Tensor) -> None:
    """Copy this rank's part of a weight into a tensor-parallel parameter."""
    parts = whole.chunk(dist.get_world_size(), parameter.placements[0].dim)
    parameter.to_local().copy_(parts[dist.get_rank()])


def shard_for_training(model: nn.Sequential) -> None:
    """Apply FSDP2."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh(get_device_type(), (dist.get_world_size(),))
    fully_shard(model, mesh=mesh)


def shard_for_inference(model: nn.Sequential) -> None:
    """Apply tensor parallelism."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import parallel

    styles = (parallel.ColwiseParallel, parallel.RowwiseParallel)
    plan = {str(number): styles[number % 2]() for number in range(len(model))}
    mesh = init_device_mesh(get_device_type(), (dist.get_world_size(),))
    parallel.parallelize_module(model, mesh, plan)
    model.requires_grad_(False)


class Replica:
    """A rank of the replica. Each method takes the weights in one way."""

    def __init__(self) -> None:
        self._model = make_model(device=get_device_type())
        if dist.get_world_size() > 1:
            shard_for_inference(self._model)
        self._receiver = runtime.WeightReceiver("policy", self._model)
        self._bare_group: Any = None

    @rpc
    def update(self, version: int) -> set[float]:
        self._receiver.update(min_version=version)
        return read_corners(self._model)

    @rpc
    def has_used_nccl(self) -> bool:
        return self._receiver._state.backend_name == "NCCL"

    @rpc
    def receive_by_gloo(self) -> set[float]:
        self._bare_group = self._bare_group or make_bare_group(1)
        receipts = [self._bare_group.recv([weight], 0, 0) for weight in self._model.parameters()]
        for receipt in receipts:
            receipt.wait()
        return read_corners(self._model)

    @rpc
    def receive_by_collective(self) -> set[float]:
        ranks = dist.get_world_size()
        self._bare_group = self._bare_group or make_bare_group(1 + dist.get_rank(), 1 + ranks)
        for parameter in self._model.state_dict().values():
            if ranks == 1:
                self._bare_group.broadcast(parameter, 0).wait()
                continue
            whole = torch.empty(parameter.shape, dtype=parameter.dtype)
            self._bare_group.broadcast(whole, 0).wait()
            load_own_part(parameter, whole)
        return read_corners(self._model)

    @rpc
    def load_weights(self, weights: dict[str, torch.Tensor]) -> set[float]:
        if dist.get_world_size() == 1:
            self._model.load_state_dict(weights)
            return read_corners(self._model)
        for name, parameter in self._model.state_dict().items():
            load_own_part(parameter, weights[name])
        return read_corners(self._model)


class Trainer:
    """A rank of the trainers. Rank 0 calls the replica, and writes the figures."""

    def __init__(self) -> None:
        self._model = make_model(device=get_device_type())
        self._is_sharded = dist.get_world_size() > 1
        if self._is_sharded:
            shard_for_training(self._model)
        self._is_first = dist.get_rank() == 0
        self._replica = RoleGroup("replica")

    def run(self) -> None:
        way = runtime.current_worker().job_info.user_config["way"]
        figures = getattr(self, f"measure_{way}")()
        if self._is_first:
            timing.write_figures(figures)

    def measure_sender(self) -> dict[str, float]:
        sender = runtime.WeightSender("policy", self._model)

        def update(version: int) -> list[set[float]]:
            return list(self._replica.call("update", version).result()) if self._is_first else []

        def train_and_publish(version: int) -> None:
            self._train(version)
            sender.publish(version)
            dist.barrier()

        def publish_and_update(version: int) -> list[set[float]]:
            sender.publish(version)
            return update(version)

        figures = {
            timing.TRANSFER: measure_rate(train_and_publish, update),
            timing.WHOLE_STEP: measure_rate(self._train, publish_and_update),
        }
        if self._is_first and get_device_type() == "cuda":
            # Where NCCL fails the weights go by gloo, and the rate must not pass for NCCL's.
            answers = self._replica.call("has_used_nccl").result()
            figures[timing.BY_NCCL] = float(all(answers))
        dist.barrier()
        sender.close()
        return figures

    def measure_gloo(self) -> dict[str, float]:
        groups = []

        def send(_version: int) -> list[set[float]]:
            answers = self._replica.call("receive_by_gloo")
            if not groups:
                groups.append(make_bare_group(0))
            for receipt in [groups[0].send([weight], 1, 0) for weight in self._model.parameters()]:
                receipt.wait()
            return list(answers.result())

        rate = measure_rate(self._train, send)
        return {timing.TRANSFER: rate, timing.WHOLE_STEP: rate}

    def measure_collective(self) -> dict[str, float]:
        """Gather and broadcast one weight after the other, with nothing but torch.distributed."""
        # The replica joins the group in its first call, so that call must begin first.
        join_group = cache(partial(make_bare_group, 0, 1 + len(self._replica)))

        def broadcast(_version: int) -> list[set[float]]:
            answers = self._replica.call("receive_by_collective") if self._is_first else None
            for weight in self._model.state_dict().values():
                whole = weight.full_tensor() if self._is_sharded else weight
                if self._is_first:
                    join_group().broadcast(whole, 0).wait()
            return [] if answers is None else list(answers.result())

        return {timing.WHOLE_STEP: measure_rate(self._train, broadcast)}

    def measure_broadcast(self) -> dict[str, float]:
        def broadcast(_version: int) -> list[set[float]]:
            weights = self._model.state_dict()
            if self._is_sharded:
                weights = {name: shard.full_tensor() for name, shard in weights.items()}
            return list(self._replica.broadcast(weights).result()) if self._is_first else []

        return {timing.WHOLE_STEP: measure_rate(self._train, broadcast)}

    def _train(self, version: int) -> None:
        # The other ranks must not use the processors while rank 0 is still timing.
        dist.barrier()
        fill_model(self._model, version)
        dist.barrier()
