"""Measure what 30 jobs leave in the program that ran them: `python -m bench.jobs [JOBS]`."""

from __future__ import annotations

import gc
import sys

import psutil

import runtime

GOAL_MIB = 40


class Worker:
    """A worker that receives data and keeps none of it."""

    def measure(self, data: bytes) -> int:
        return len(data)


def run_job() -> None:
    """Start a job with one group, call that with 2 MiB, and end the job."""
    with runtime.VirtualCluster([1], use_gpus=False) as cluster:
        group = runtime.WorkerGroup(cluster, Worker)
        group.run_rank_0("measure", bytes(2 << 20))


def measure_self() -> tuple[float, int]:
    """Return this process's own memory in MiB, and its number of descriptors."""
    gc.collect()
    process = psutil.Process()
    memory = process.memory_info()
    return (memory.rss - memory.shared) / 2**20, process.num_fds()


def main() -> int:
    """Run the jobs and print what they left. Return 1 if that misses the goal."""
    jobs = int(sys.argv[1]) if len(sys.argv) > 1 else 30
    run_job()  # the first one imports what all need
    mib_before, descriptors_before = measure_self()
    for _ in range(jobs):
        run_job()
    mib_after, descriptors_after = measure_self()
    grown_mib = mib_after - mib_before
    more_descriptors = descriptors_after - descriptors_before
    print(f"{jobs} jobs: {grown_mib:+.1f} MiB, {more_descriptors:+d} descriptors")
    print(f"goal: less than {GOAL_MIB} MiB, and no descriptor")
    return int(grown_mib >= GOAL_MIB or more_descriptors > 0)


if __name__ == "__main__":
    sys.exit(main())
