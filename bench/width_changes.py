"""Make versions of a model by real optimizer steps, and time the handling of their changes."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch

from bench import timing
from runtime.weights.changes import apply_changes, encode_changes
from runtime.weights.planning.plan import BUCKET_BYTES

CHANGED = "changed_percent"
ENCODING = "encoding"
APPLYING = "applying"
ENCODING_SPEEDUP = "encoding_speedup"
APPLYING_SPEEDUP = "applying_speedup"

_LEARNING_RATE = 1e-6
_WEIGHT_STD = 0.02
_UNSAVED_STEPS = 10
"""AdamW's first steps are larger than its later ones."""
_TIMED_BYTES = 256 * 2**20
"""The model is repeated to this size, since a real one does not fit into the processor's cache."""
_TIMED_RUNS = 5


def train_versions(path: Path, shape: Sequence[int], version_count: int) -> None:
    """Train a residual network in float32, and save its weights after each step in bfloat16."""
    torch.manual_seed(0)
    layer_count, *layer_shape = shape
    layers = [(_WEIGHT_STD * torch.randn(layer_shape)).requires_grad_() for _ in range(layer_count)]
    optimizer = torch.optim.AdamW(layers, lr=_LEARNING_RATE, fused=True)
    versions = []
    for step in range(_UNSAVED_STEPS + version_count):
        inputs = torch.randn(48, layer_shape[1])
        hidden = inputs
        for layer in layers:
            hidden = hidden + torch.tanh(hidden @ layer.T) @ layer
        torch.nn.functional.mse_loss(hidden, inputs.roll(1, dims=1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= _UNSAVED_STEPS:
            versions.append(torch.stack(layers).detach().bfloat16())
    torch.save(torch.stack(versions), path)


def measure_costs(path: Path) -> dict[str, float]:
    """Time the changes of the last step in `path`, against a copy and with a second thread."""
    old_words, new_words = torch.load(path, mmap=True)[-2:].view(torch.int16).flatten(1).numpy()
    shape = (timing.scale_count(_TIMED_BYTES // BUCKET_BYTES, least=2), BUCKET_BYTES // 2)
    old = np.resize(old_words, shape).view(np.uint8)
    new = np.resize(new_words, shape).view(np.uint8)
    host_copy = old.copy()
    changes = [b""] * len(new)

    def copy(number: int) -> None:
        np.copyto(host_copy[number], old[number])

    def encode(number: int) -> None:
        changes[number] = encode_changes([(old[number], new[number])])

    def apply(number: int) -> None:
        if not apply_changes(host_copy[number], changes[number]):
            raise RuntimeError("the changes have not led to the new version")

    # Each copy restores the old version, to which the changes are then applied.
    steps = [copy, encode, apply]
    cpu_s, wall_s = _time_in_turn(steps, len(new), thread_count=1)
    _, shared_wall_s = _time_in_turn(steps, len(new), thread_count=2)
    _, encoding, applying = (cpu_s / cpu_s[0]).tolist()
    _, encoding_speedup, applying_speedup = (wall_s / shared_wall_s).tolist()
    return {
        CHANGED: 100 * float(np.mean(old_words != new_words)),
        ENCODING: encoding,
        APPLYING: applying,
        ENCODING_SPEEDUP: encoding_speedup,
        APPLYING_SPEEDUP: applying_speedup,
    }


def _time_in_turn(
    steps: Sequence[Callable[[int], None]], bucket_count: int, thread_count: int
) -> np.ndarray:
    """Return the median CPU times of the steps over all buckets, and then their durations."""
    seconds = np.empty((_TIMED_RUNS, 2, len(steps)))
    with ThreadPoolExecutor(thread_count) as pool:
        for run in range(_TIMED_RUNS):
            for place, step in enumerate(steps):
                began = np.array([time.process_time(), time.perf_counter()])
                list(pool.map(step, range(bucket_count)))
                seconds[run, :, place] = [time.process_time(), time.perf_counter()] - began
    return np.median(seconds, axis=0)
