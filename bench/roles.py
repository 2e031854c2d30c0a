"""Measure the time of adding a temporary role, beside 10 and beside 200 of them.

`python -m bench.roles [MANY]` gives the wall time, and the CPU time of all the job's processes. A
job also uses CPU time while nothing happens, mostly to watch for hangs. That is measured apart, and
subtracted.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil

import runtime
from runtime.job import JobSpec, OpenJob

FEW = 10
ADDITIONS = 20
TURNS = 3
IDLE_S = 3.0
GOAL_RATIO = 1.3


class Worker:
    """A worker that only answers."""

    @runtime.rpc
    def answer(self) -> int:
        return 42


class Cost(NamedTuple):
    """The CPU seconds and the wall seconds that some work took."""

    cpu_s: float
    wall_s: float


class Turn(NamedTuple):
    """The cost of one addition, and the CPU seconds of one second without any."""

    addition: Cost
    idle_s: float


def sum_cpu_of_job() -> float:
    """Return the CPU seconds that this program's descendants have used, to the nanosecond."""
    nanoseconds = 0
    for process in psutil.Process().children(recursive=True):
        for stats in Path(f"/proc/{process.pid}/task").glob("*/schedstat"):
            nanoseconds += int(stats.read_text().split()[0])
    return nanoseconds / 1e9


def measure(work: Callable[[], object]) -> Cost:
    """Return what `work` costs this program and its job."""
    job_before = sum_cpu_of_job()
    started_at = time.monotonic()
    own_before = time.process_time()
    work()
    own_s = time.process_time() - own_before
    job_s = sum_cpu_of_job() - job_before
    return Cost(own_s + job_s, time.monotonic() - started_at)


def add_roles(role: JobSpec, count: int) -> None:
    """Add roles one after the other, and wait until each has answered."""
    for _ in range(count):
        runtime.add_temporary_role(role).workers[0].call("answer").result()


def run_turn(role: JobSpec, present: int) -> Turn:
    """Measure additions in a new job that has `present` roles."""
    with runtime.start(OpenJob("bench-roles", {})):
        others = [runtime.add_temporary_role(role) for _ in range(present)]
        for other in others:
            other.workers[0].call("answer").result()
        idle = measure(lambda: time.sleep(IDLE_S))
        busy = measure(lambda: add_roles(role, ADDITIONS))
    idle_rate = idle.cpu_s / idle.wall_s
    added_cpu_s = busy.cpu_s - idle_rate * busy.wall_s
    return Turn(Cost(added_cpu_s / ADDITIONS, busy.wall_s / ADDITIONS), idle_rate)


def main() -> int:
    """Measure both sizes alternately. Return 1 if a ratio misses the goal."""
    many = int(sys.argv[1]) if len(sys.argv) > 1 else 200
    role = runtime.JobBuilder().role("worker").run(Worker).build()
    turns: dict[int, list[Turn]] = {FEW: [], many: []}
    for _ in range(TURNS):
        for present, results in turns.items():
            results.append(run_turn(role, present))

    medians = {}
    for present, results in turns.items():
        cpu_s = statistics.median(turn.addition.cpu_s for turn in results)
        wall_s = statistics.median(turn.addition.wall_s for turn in results)
        idle_s = statistics.median(turn.idle_s for turn in results)
        medians[present] = Cost(cpu_s, wall_s)
        print(
            f"beside {present} roles: an addition takes {1000 * wall_s:.0f} ms, and "
            f"{1000 * cpu_s:.0f} ms of CPU; an idle second takes {1000 * idle_s:.0f} ms of CPU"
        )
    wall_ratio = medians[many].wall_s / medians[FEW].wall_s
    cpu_ratio = medians[many].cpu_s / medians[FEW].cpu_s
    print(f"ratios {wall_ratio:.2f}, and {cpu_ratio:.2f} of CPU; goal: at most {GOAL_RATIO}")
    return int(max(wall_ratio, cpu_ratio) > GOAL_RATIO)


if __name__ == "__main__":
    sys.exit(main())
