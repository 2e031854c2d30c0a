"""Train for a few seconds as one rank of `bench.watching`. The argument names the side."""

from __future__ import annotations

import gc
import sys
import time

import torch
import torch.distributed as dist

import runtime
from bench import timing
from runtime.status import watcher_protocol
from runtime.worker.watcher.thread import Watcher

WARM_UP_STEPS = 50
TIMED_STEPS = 800


def find_watcher() -> Watcher:
    """Return this worker's watcher. No setting turns it off, so it has to be looked for."""
    (watcher,) = [value for value in gc.get_objects() if type(value) is Watcher]
    return watcher


def time_training_step() -> float:
    """Return the mean seconds of a step. A median would hide the watcher's rare work."""
    layers = [torch.nn.Linear(128, 128) for _ in range(8)]
    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Sequential(*layers), bucket_cap_mb=0.2
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    batch = torch.randn(32, 128)
    worker = runtime.current_worker()

    def train(steps: range) -> None:
        for step in steps:
            loss = model(batch).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            worker.report(step=step, loss=loss.item())

    train(range(WARM_UP_STEPS))
    timed_steps = range(WARM_UP_STEPS, WARM_UP_STEPS + timing.scale_count(TIMED_STEPS))
    began = time.perf_counter()
    train(timed_steps)
    return (time.perf_counter() - began) / len(timed_steps)


def time_recorder_reading(watcher: Watcher) -> float:
    """Return the seconds that the watcher takes to answer the search for slow ranks."""
    began = time.perf_counter()
    answer = watcher._build_answer(watcher_protocol.ARRIVALS_QUESTION)
    assert answer, "the watcher has failed"
    return time.perf_counter() - began


def main() -> None:
    is_watched = sys.argv[1] == "watched"
    watcher = find_watcher()
    if not is_watched:
        watcher.stop()
    dist.init_process_group("gloo")

    step_s = time_training_step()
    figures = {"step, ms": 1000 * step_s}
    if is_watched:
        # This comes after the steps, so that both sides have the same modules while they train.
        from runtime.agent.inspection.slow_ranks import WINDOW_S

        reading_s = time_recorder_reading(watcher)
        figures["step, ms"] *= 1 + reading_s / WINDOW_S
        figures["reading the recorder, ms"] = 1000 * reading_s
    if dist.get_rank() == 0:
        timing.write_figures(figures)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
