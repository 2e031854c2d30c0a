"""Update a tensor-parallel engine through the plug-in for vLLM, sliced or whole.

vLLM itself is not needed: `Loader` stands for its model, with layers that are cut by rows and by
columns in turn, and for its load plan.
"""

from __future__ import annotations

from types import SimpleNamespace

import torch
import torch.distributed as dist

import runtime
from bench import timing
from bench.weights_model import (
    DTYPE,
    count_layers,
    fill_model,
    make_model,
    measure_rate,
    read_corners,
)
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from runtime.integrations.vllm.slices import RankSlices
from runtime.weights.planning.layouts import RankLayout
from runtime.weights.receive.destinations import NamedTensors

# These are the bytes of the other comparisons, in matrices as wide as those of an 8B model.
WIDTH = 4096
LAYER_COUNT = max(1, count_layers() // 4)


class Loader:
    """The `ModelLoader` of one rank."""

    def __init__(self) -> None:
        width = WIDTH // dist.get_world_size()
        own = (dist.get_rank() * width, (dist.get_rank() + 1) * width)
        self.model = make_model(width, WIDTH, layer_count=LAYER_COUNT)
        self._boxes = {}
        for number, (name, weight) in enumerate(self.model.named_parameters()):
            box = ((0, WIDTH), own) if number % 2 else (own, (0, WIDTH))
            weight.data = weight.data.view([stop - start for start, stop in box])
            self._boxes[name] = box

    def begin(self) -> None:
        pass

    def load(self, batch: NamedTensors) -> None:
        for name, whole in batch:
            index = tuple(slice(*bounds) for bounds in self._boxes[name])
            self.model.get_parameter(name).copy_(whole[index])

    def finish(self) -> None:
        pass

    def plan_slices(self, published: RankLayout, convert: object) -> RankSlices:
        entries = {}
        for tensor in published:
            write = SimpleNamespace(module="", tensor=tensor.name, dtype=None)
            entries[tensor.name] = SimpleNamespace(shape=tensor.shape, dtype=DTYPE, writes=[write])
        plan = SimpleNamespace(
            entries=entries,
            get_dest=lambda name: [(self._boxes[name], self.model.get_parameter(name).data)],
        )
        return RankSlices(self.model, plan, torch.device("cpu"))

    def finish_slices(self, slices: RankSlices) -> None:
        pass


class Replica:
    """A rank of the engine."""

    def __init__(self) -> None:
        self._loader = Loader()
        self._weights = RankWeights(self._loader)

    @runtime.rpc
    def update(self, version: int, sharded: bool) -> set[float]:
        ranks = tuple(f"replica-{rank}" for rank in range(dist.get_world_size()))
        self._weights.update(UpdateArguments("policy", ranks, "", version, None, sharded))
        if self._weights.why_not_sharded:
            raise RuntimeError(self._weights.why_not_sharded)
        return read_corners(self._loader.model)


class Trainer:
    """The one trainer. It times the updates, for which an engine would be paused."""

    def run(self) -> None:
        sharded = runtime.current_worker().job_info.user_config["way"] == "sliced"
        model = make_model(WIDTH, WIDTH, layer_count=LAYER_COUNT)
        sender = runtime.WeightSender("policy", model)

        def publish(version: int) -> None:
            fill_model(model, version)
            sender.publish(version)

        def update(version: int) -> list[set[float]]:
            return list(runtime.RoleGroup("replica").call("update", version, sharded).result())

        timing.write_figures({timing.TRANSFER: measure_rate(publish, update)})
