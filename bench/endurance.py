"""Run an SFT job and an RL job for many null steps, with kills, and look for what grows.

`endurance_job.py` has the jobs. Each process that lives through the second half of a job gets a
row. A run without `--scale` writes its tables into `RESULTS.md`.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import psutil

from bench import common, results

STEPS = {"sft": 100_000, "rl": 20_000}
_ROLES = {
    "sft": """
        [roles.trainer]
        entry = "bench.endurance_job:train_sft"
        kind = "elastic"
        total = 2
        restart = { max = 3 }
    """,
    "rl": """
        [roles.trainer]
        entry = "bench.endurance_job:train_rl"
        restart = { max = 3 }

        [roles.rollout]
        entry = "bench.endurance_job:Rollout"
        total = 2
        driver = false
        restart = { max = 1000 }

        [roles.tool]
        entry = "bench.endurance_job:Tool"
        total = 2
        driver = false
        restart = { max = 1000 }
    """,
}
_SAMPLES = 400
_STALL_LIMIT_S = 300
_HEADINGS = (
    "memory, MB",
    "growth, bytes a step",
    "threads",
    "descriptors",
    "CPU time, ms a step",
)


class Sample(NamedTuple):
    """What one process used at one step."""

    step: int
    name: str
    anonymous_bytes: int
    threads: int
    descriptors: int
    cpu_s: float


def _take_sample(process: psutil.Process, step: int) -> Sample:
    memory = process.memory_info()
    times = process.cpu_times()
    return Sample(
        step=step,
        name=process.name(),
        anonymous_bytes=memory.rss - memory.shared,
        threads=process.num_threads(),
        descriptors=process.num_fds(),
        cpu_s=times.user + times.system,
    )


def sample_job(job: str, steps: int) -> list[list[Sample]]:
    """Run a job, and return the samples of each process that lives through its second half."""
    samples = defaultdict(list)
    config = f"[config]\nsteps = {steps}\n"
    with common.make_workdir() as cwd:
        step_file = cwd / "step"
        step_file.touch()
        with common.start_job(config + _ROLES[job], cwd) as launcher:
            root = psutil.Process(launcher.pid)
            # The last steps are left out, since a sample of an exiting process would mislead.
            due_steps = range(0, steps * 99 // 100, max(1, steps // _SAMPLES))
            for due_step in due_steps:
                deadline = time.monotonic() + _STALL_LIMIT_S
                while (step := step_file.stat().st_size) < due_step:
                    if launcher.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"stopped at step {step}: {common.show_output(cwd)}")
                    time.sleep(0.05)
                if steps // 2 <= step < steps:
                    for process in [root, *root.children(recursive=True)]:
                        with suppress(psutil.NoSuchProcess):
                            samples[process].append(_take_sample(process, step))
            common.wait_for_exit(launcher, cwd, _STALL_LIMIT_S)
    return [series for series in samples.values() if len(series) == len(samples[root])]


def _summarize_quarter(samples: Sequence[Sample]) -> tuple[str, str, str]:
    """Return the usual threads and descriptors, and the milliseconds of CPU time for a step."""
    threads = statistics.median_low(sample.threads for sample in samples)
    descriptors = statistics.median_low(sample.descriptors for sample in samples)
    cpu_s = samples[-1].cpu_s - samples[0].cpu_s
    steps = samples[-1].step - samples[0].step
    return str(threads), str(descriptors), f"{1000 * cpu_s / steps:.2f}"


def describe_process(samples: Sequence[Sample]) -> list[str]:
    """Return the cells of a process's row. Pairs compare the job's third and fourth quarters."""
    steps = [sample.step for sample in samples]
    memory = [sample.anonymous_bytes for sample in samples]
    growth = statistics.linear_regression(steps, memory).slope
    cells = [samples[-1].name, f"{memory[-1] / 1e6:.0f}", str(round(growth))]

    middle = len(samples) // 2
    third = _summarize_quarter(samples[:middle])
    fourth = _summarize_quarter(samples[middle:])
    return cells + [f"{before} → {after}" for before, after in zip(third, fourth, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.endurance", description=__doc__)
    parser.add_argument("--only", choices=STEPS, help="run only this job")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the steps")
    options = parser.parse_args()
    common.exit_on_sigterm()
    commit = results.describe_commit()

    for job in [options.only] if options.only else STEPS:
        steps = round(STEPS[job] * options.scale)
        rows = [describe_process(samples) for samples in sample_job(job, steps)]
        part = f"endurance-{job}"
        headings = [f"`{part}`, {steps:,} steps", *_HEADINGS]
        table = "\n".join(results.format_cells(headings, rows))
        print(f"{table}\n", flush=True)
        if options.scale == 1:
            results.save_table(part, table, commit)


if __name__ == "__main__":
    main()
