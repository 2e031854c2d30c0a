"""Imitate a loader of vLLM that has a load plan, for one of two tensor-parallel ranks.

`tests/by_hand/vllm_slices` checks the real plans.
"""

from types import SimpleNamespace

import torch

from runtime.base.tensors.tensor_names import get_dtype
from runtime.integrations.vllm.slices import RankSlices

WIDTH = 512
HALF = WIDTH // 2
WHOLE_BYTES = 4 * (2 * WIDTH * WIDTH + WIDTH)
SLICED_BYTES = 4 * (WIDTH * WIDTH + WIDTH)


def make_weights(version, dtype=torch.float32):
    matrix = torch.arange(WIDTH * WIDTH, dtype=dtype).view(WIDTH, WIDTH) + version
    return {"rows": matrix, "columns": -matrix, "negated": matrix[0].clone()}


class PlanningLoader:
    """Holds half of the rows of one matrix, half of the columns of another, and a fallback."""

    def __init__(self, rank, device="cpu"):
        self.device = torch.device(device)
        own = (rank * HALF, (rank + 1) * HALF)
        self.boxes = {"rows": (own, (0, WIDTH)), "columns": ((0, WIDTH), own)}
        self.model = torch.nn.ParameterDict(
            {name: self._convert(name, whole).clone() for name, whole in make_weights(-1).items()}
        ).to(device)
        self.plan_count = 0

    def has_version(self, version):
        return all(
            self.model[name].cpu().equal(self._convert(name, whole))
            for name, whole in make_weights(version).items()
        )

    def begin(self):
        # vLLM zeroes padded parameters.
        for parameter in self.model.values():
            parameter.data.zero_()

    def load(self, batch):
        for name, whole in batch:
            self.model[name].data.copy_(self._convert(name, whole))

    def finish(self):
        pass

    def finish_slices(self, slices):
        assert slices.written_names <= self.boxes.keys()

    def plan_slices(self, published, convert):
        self.plan_count += 1
        plan = SimpleNamespace(
            entries={tensor.name: self._make_entry(tensor) for tensor in published},
            get_dest=lambda name: [(self.boxes[name], self.model[name].data)],
        )
        return RankSlices(self.model, plan, self.device)

    def _make_entry(self, tensor):
        cast = None if tensor.dtype == "float32" else torch.float32
        write = SimpleNamespace(module="", tensor=tensor.name, dtype=cast)
        return SimpleNamespace(
            name=tensor.name,
            shape=tensor.shape,
            dtype=get_dtype(tensor.dtype),
            writes=[write] if tensor.name in self.boxes else None,
        )

    def _convert(self, name, whole):
        if name == "negated":
            return -whole
        return whole[tuple(slice(*bounds) for bounds in self.boxes[name])]
