"""How long a trainer waits for a save, and how much its Python slows down while that is written.

    python -m bench.checkpoint [--mib 1024] [--turns 5] [--dir FOLDER]

One worker of a job does in turn: a memcpy of the same tensors, our `save`, and `torch.distributed.checkpoint.async_save`.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import statistics
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from typing import Any


def loop_rate(done: Callable[[], bool]) -> float:
    rounds, begun = 0, time.perf_counter()
    while not rounds or not done():
        for _ in range(100_000):
            rounds += 1
    return rounds / (time.perf_counter() - begun)


def idle_rate() -> float:
    until = time.perf_counter() + 0.5
    return loop_rate(lambda: time.perf_counter() > until)


def timed(save: Callable[[int], Any], step: int) -> tuple[float, float, float]:
    """Seconds of waiting, the loop's speed meanwhile beside that before and after, and seconds until it is written."""
    before, begun = idle_rate(), time.perf_counter()
    written = save(step)
    waited = time.perf_counter() - begun
    rate = loop_rate(written.done)
    written.result()
    took = time.perf_counter() - begun
    return waited, 2 * rate / (before + idle_rate()), took


def measure(mib: int, turns: int, folder: str) -> None:
    import torch
    import torch.distributed.checkpoint as dcp

    from runtime import CheckpointManager

    warnings.filterwarnings("ignore", "torch.distributed is disabled")
    torch.set_num_threads(1)
    state = {f"layer{n}": torch.rand(mib << 11) for n in range(128)}
    copies, manager = (
        [tensor.clone() for tensor in state.values()],
        CheckpointManager(f"{folder}/ours", keep_last_n=1),
    )
    torch.ones(
        mib << 20
    )  # a virtual machine gets its memory at first use: whoever came first would pay for that
    rows = []
    print("save    wait/memcpy  wait/torch's  loop speed  with torch's  written/torch's")
    for turn in range(turns + 1):
        begun = time.perf_counter()
        for copy, tensor in zip(copies, state.values(), strict=True):
            ctypes.memmove(copy.data_ptr(), tensor.data_ptr(), tensor.nbytes)
        memcpy = time.perf_counter() - begun
        ours = timed(lambda step: manager.save(state, step).committed, turn)
        theirs = timed(
            lambda _: dcp.async_save(state, checkpoint_id=f"{folder}/torch", no_dist=True), turn
        )
        shutil.rmtree(f"{folder}/torch")
        rows.append(
            (ours[0] / memcpy, ours[0] / theirs[0], ours[1], theirs[1], ours[2] / theirs[2])
        )
        print(f"{turn + 1:<6}", *(f"{figure:12.2f}" for figure in rows[-1]))
    print(
        "later ", *(f"{statistics.median(column):12.2f}" for column in zip(*rows[1:], strict=True))
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--dir")
    options = parser.parse_args()
    if "RUNTIME_ROLE" not in os.environ:
        os.execv(
            sys.executable,
            [sys.executable, "-m", "runtime.launch", "-q", "-m", "bench.checkpoint", *sys.argv[1:]],
        )
    with tempfile.TemporaryDirectory(dir=options.dir) as folder:
        measure(options.mib, options.turns, folder)


if __name__ == "__main__":
    main()
