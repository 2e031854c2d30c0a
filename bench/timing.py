"""Time calls inside a measured process, and hand the figures to the measurement.

All sides of a comparison are timed by this code, which also runs in the peers' environments.
`BENCH_SCALE` in the environment (`--scale`) makes every count and size smaller or larger. The
figures of a small scale say only that a measurement works.
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

MIB = 1 << 20

TRANSFER = "transfer, GB/s"
WHOLE_STEP = "with the trainers' copy or gathering, GB/s"
UPDATE = "publish and update, ms"
FIRST_SYNC = "the first version, s"
LATER_SYNC = "a later version, s"
RECEIVED = "received, MB"
BY_NCCL = "by NCCL (1), or else by shared memory or gloo (0)"


def get_scale() -> float:
    return float(os.environ.get("BENCH_SCALE", "1"))


def scale_count(amount: float, least: int = 1) -> int:
    """Return a number of repetitions at the scale of this run."""
    return max(least, int(amount * get_scale()))


def time_median(work: Callable[[], object], expected: object, count: int) -> float:
    """Return the median seconds of `work`, after a tenth as many runs whose results are checked."""
    count = scale_count(count, least=3)
    for _ in range(count // 10 + 1):
        assert work() == expected
    durations = []
    for _ in range(count):
        began = time.perf_counter()
        work()
        durations.append(time.perf_counter() - began)
    return statistics.median(durations)


async def time_median_async(
    work: Callable[[], Awaitable[object]], expected: object, count: int
) -> float:
    """Do what `time_median` does, for work that is awaited."""
    count = scale_count(count, least=3)
    for _ in range(count // 10 + 1):
        assert await work() == expected
    durations = []
    for _ in range(count):
        began = time.perf_counter()
        await work()
        durations.append(time.perf_counter() - began)
    return statistics.median(durations)


def write_figures(figures: Mapping[str, Any], directory: Path | str = ".") -> None:
    """Hand the figures of this turn to the measurement, whole or not at all."""
    (Path(directory) / "figures.new").write_text(json.dumps(figures))
    os.rename(Path(directory) / "figures.new", Path(directory) / "figures.json")
