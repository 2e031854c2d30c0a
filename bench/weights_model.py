"""Make the model whose weights `bench.weights` moves, and time one way of moving them."""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable, Sequence

import torch
from torch import nn

from bench import timing
from bench.gpus import wait_for_gpu

WIDTH = 2048
DTYPE = torch.bfloat16
LAYER_BYTES = WIDTH * WIDTH * DTYPE.itemsize
WARM_UPS = 2
_versions = itertools.count(1)
"""Versions only rise, so that `min_version` waits for the new one."""


def count_layers() -> int:
    """Return the number of layers, which is 32 (256 MiB) at full scale."""
    return timing.scale_count(32, least=2)


def make_model(
    rows: int = WIDTH, columns: int = WIDTH, device: str = "cpu", layer_count: int | None = None
) -> nn.Sequential:
    """Return a model of linear layers whose weights are zero."""
    layers = [
        nn.Linear(columns, rows, bias=False, dtype=DTYPE, device="meta")
        for _ in range(layer_count or count_layers())
    ]
    model = nn.Sequential(*layers).to_empty(device=device).requires_grad_(False)
    fill_model(model, 0)
    return model


def fill_model(model: nn.Module, value: int) -> None:
    """Set all weights to `value`."""
    for parameter in model.parameters():
        parameter.fill_(value)
    # The clock may start next, also in another rank.
    wait_for_gpu()


def read_corners(model: nn.Module) -> set[float]:
    """Return the first and the last value of this rank's part of each weight."""
    corners = []
    for parameter in model.parameters():
        local = getattr(parameter, "_local_tensor", parameter)
        corners += [local[0, 0], local[-1, -1]]
    # On a GPU each read waits for the queued work, so there is only one.
    return set(torch.stack(corners).tolist())


def measure_rate(
    prepare: Callable[[int], object], move: Callable[[int], Sequence[set[float]]]
) -> float:
    """Return the median GB of model a second for `move(version)`, which follows `prepare`.

    `move` returns what `read_corners` has found in each receiver.
    """
    durations = []
    for version in itertools.islice(_versions, WARM_UPS + timing.scale_count(9)):
        prepare(version)
        wait_for_gpu()
        began = time.perf_counter()
        corners = move(version)
        wait_for_gpu()
        durations.append(time.perf_counter() - began)
        if any(found != {version} for found in corners):
            raise RuntimeError(f"version {version} has arrived as {corners}")
    return count_layers() * LAYER_BYTES / statistics.median(durations[WARM_UPS:]) / 1e9
