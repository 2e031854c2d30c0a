"""Bring versions of a model to the engines of one host, by weight sync or by gloo's broadcast.

In every way, the trainers have a version ready before all engines begin to take it. An engine is
paused from then until it has loaded the last tensor.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import torch
import torch.distributed as dist

import runtime
from bench.width_counts import count_received_bytes
from bench.width_fetch import BROADCASTS, ENGINES, MODELS, PAUSE, TO_ALL_RANKS, WARM_UP_VERSIONS
from bench.width_model import make_weight
from runtime.weights.planning import plan

SIDE = 512
"""The number of rows, and of columns, of a weight in float32. A trained one has as many bytes."""
LAYER_BYTES = SIDE * SIDE * torch.float32.itemsize
LAYERS_PER_BATCH = 8

# The model is small, and should still be loaded in several batches, as a real one is.
plan.BATCH_BYTES = LAYERS_PER_BATCH * LAYER_BYTES


def make_weights(version: int) -> torch.Tensor:
    """Return the weights of all layers in a version."""
    config = runtime.current_worker().job_info.user_config
    if config["trained_versions"]:
        return torch.load(config["trained_versions"], mmap=True)[version]
    return torch.stack(
        [make_weight(number, version, SIDE) for number in range(config["layer_count"])]
    )


class StackedModel:
    """The weights of an engine, which loads them by name, as vLLM and SGLang do."""

    def __init__(self) -> None:
        self.stack = torch.full_like(make_weights(0), -1.0)
        self.weights = {f"{number}.weight": weight for number, weight in enumerate(self.stack)}

    def load(self, batch: Iterable[tuple[str, torch.Tensor]]) -> None:
        for name, tensor in batch:
            self.weights[name].copy_(tensor)


class Broadcast:
    """One rank of the baselines' process group. The trainer is rank 0, and the engines follow."""

    def __init__(self, way: str, rank: int) -> None:
        world_size = 1 + ENGINES
        store = dist.FileStore("store", world_size)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
        if way == TO_ALL_RANKS:
            ranks_by_hop = [range(world_size)]
        else:
            ranks_by_hop = [range(2), range(1, world_size)]
        self._hops = []
        """The source and the group of each broadcast that this rank takes part in."""
        for ranks in ranks_by_hop:
            group = dist.new_group(list(ranks))
            if rank in ranks:
                self._hops.append((ranks[0], group))

    def move(self, batch: torch.Tensor) -> None:
        for source, group in self._hops:
            dist.broadcast(batch, source, group)

    def receive(self, model: StackedModel) -> None:
        names = list(model.weights)
        buffer = torch.empty_like(model.stack[:LAYERS_PER_BATCH])
        for first in range(0, len(names), LAYERS_PER_BATCH):
            batch_names = names[first : first + LAYERS_PER_BATCH]
            batch = buffer[: len(batch_names)]
            self.move(batch)
            model.load(zip(batch_names, batch, strict=True))


def list_versions() -> range:
    config = runtime.current_worker().job_info.user_config
    return range(config["version_count"])


def wait_for_all(name: str) -> None:
    runtime.barrier(name, role="*")


def cut_own_shards(weights: Sequence[torch.Tensor]) -> dict[str, runtime.TensorShard]:
    """Return this trainer's rows of each weight, as FSDP2 would hold them."""
    info = runtime.current_worker().actor_info
    shards = {}
    for number, weight in enumerate(weights):
        rows = weight.chunk(info.world_size)[info.rank]
        offsets = [info.rank * len(rows), 0]
        shards[f"{number}.weight"] = runtime.TensorShard(rows, offsets, weight.shape)
    return shards


def run_trainer() -> None:
    config = runtime.current_worker().job_info.user_config
    is_broadcast = config["way"] in BROADCASTS
    if is_broadcast:
        broadcast = Broadcast(config["way"], rank=0)
    else:
        sender = runtime.WeightSender("policy", {})

    for version in list_versions():
        weights = make_weights(version).clone()
        if not is_broadcast:
            sender.publish(version, tensors=cut_own_shards(weights))
        wait_for_all("ready")
        wait_for_all("counted")
        if is_broadcast:
            for batch in weights.split(LAYERS_PER_BATCH):
                broadcast.move(batch)
        wait_for_all("updated")


def make_updater(way: str, model: StackedModel) -> Callable[[int], object]:
    """Return the function with which this engine takes a version."""
    if way in BROADCASTS:
        broadcast = Broadcast(way, rank=1 + runtime.current_worker().actor_info.rank)
        return lambda _version: broadcast.receive(model)
    receiver = runtime.WeightReceiver("policy", load=model.load)
    return lambda version: receiver.update(min_version=version)


def run_engine() -> None:
    worker = runtime.current_worker()
    config = worker.job_info.user_config
    model = StackedModel()
    model_bytes = model.stack.nbytes
    update = make_updater(config["way"], model)

    updates = []
    for version in list_versions():
        wait_for_all("ready")
        bytes_before = count_received_bytes()
        # No byte of the version may arrive before every engine has read the host's counter.
        wait_for_all("counted")
        began = time.monotonic()
        update(version)
        pause_s = time.monotonic() - began
        wait_for_all("updated")
        received_bytes = count_received_bytes() - bytes_before
        if not model.stack.equal(make_weights(version)):
            raise RuntimeError(f"version {version} has arrived with wrong weights")
        updates.append({PAUSE: pause_s, MODELS: received_bytes / model_bytes})

    steady_updates = updates[WARM_UP_VERSIONS:]
    Path(f"{worker.actor_info.name}.json").write_text(json.dumps(steady_updates))
