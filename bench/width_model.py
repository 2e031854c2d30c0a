"""Make the weights that the jobs of `width` move, and check them where they arrive."""

from __future__ import annotations

from collections.abc import Iterable

import torch


def make_weight(number: int, version: int, side: int) -> torch.Tensor:
    """Return the square weight of layer `number`. Each row depends on the layer and the version."""
    rows = torch.arange(side, dtype=torch.float32)
    values = rows + side * (number + 100 * version)
    return values[:, None].expand(side, side)


class EngineModel:
    """The weights of an engine, which loads them by name, as vLLM and SGLang do."""

    def __init__(self, layer_count: int, side: int) -> None:
        self._side = side
        self.weights = {
            f"{number}.weight": torch.full((side, side), -1.0) for number in range(layer_count)
        }

    def load(self, batch: Iterable[tuple[str, torch.Tensor]]) -> None:
        for name, tensor in batch:
            self.weights[name].copy_(tensor)

    def has_version(self, version: int) -> bool:
        """Return whether every element has the value that the trainers gave it in `version`."""
        return all(
            torch.equal(weight, make_weight(number, version, self._side))
            for number, weight in enumerate(self.weights.values())
        )
