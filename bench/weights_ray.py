"""Broadcast the weights of `bench.weights` by Ray's collectives on gloo.

The argument is the number of receivers. Each keeps the part that a tensor-parallel rank has.
"""

from __future__ import annotations

import sys
from importlib import import_module

import torch

from bench import offline, timing
from bench.weights_model import DTYPE, WIDTH, fill_model, make_model, measure_rate, read_corners


class Member:
    """A member of the collective group. Rank 0 sends."""

    def __init__(self, rank: int, receivers: int) -> None:
        self._rank = rank
        self._receivers = receivers
        self._is_sharded = rank > 0 and receivers > 1
        self._model = make_model()
        if self._is_sharded:
            for number, layer in enumerate(self._model):
                layer.weight.data = self._cut(layer.weight, number).clone()
        self._whole = torch.zeros(WIDTH, WIDTH, dtype=DTYPE)
        self._collective = import_module("ray.util.collective")
        self._collective.init_collective_group(receivers + 1, rank, backend="gloo")

    def fill(self, version: int) -> None:
        fill_model(self._model, version)

    def broadcast(self) -> set[float]:
        for number, weight in enumerate(self._model.parameters()):
            if self._is_sharded:
                self._collective.broadcast(self._whole)
                weight.copy_(self._cut(self._whole, number))
            else:
                self._collective.broadcast(weight)
        return read_corners(self._model)

    def _cut(self, whole: torch.Tensor, layer: int) -> torch.Tensor:
        return whole.chunk(self._receivers, dim=layer % 2)[self._rank - 1]


def main() -> None:
    """Start Ray and its actors, and write the figures."""
    offline.require_isolation()
    ray = import_module("ray")
    receivers = int(sys.argv[1])
    ray.init(num_cpus=receivers + 1, include_dashboard=False, _node_ip_address="127.0.0.1")
    members = [ray.remote(Member).remote(rank, receivers) for rank in range(receivers + 1)]
    rate = measure_rate(
        lambda version: ray.get(members[0].fill.remote(version)),
        lambda _version: ray.get([member.broadcast.remote() for member in members]),
    )
    timing.write_figures({timing.TRANSFER: rate, timing.WHOLE_STEP: rate})
    ray.shutdown()


if __name__ == "__main__":
    main()
