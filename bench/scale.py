"""Measure what a job of a thousand hosts costs its single processes, in CPU time.

    python -m bench.scale [PART ...] [--beside COMMIT] [--quick]

The parts are:

- `master`: each phase of a played job (`scale_master.py`), at 128 and at 1,000 hosts of 8 ranks.
- `agents`: the heartbeats of 1,000 real, idle agents (`scale_agents.py`).
- `weights`: one receiver's plan for up to 512 senders × 30,000 tensors (`scale_weights.py`).
- `checkpoint`: a commit of 1,024 ranks × 1,000 tensors, and restores (`scale_checkpoint.py`).
- `screen`: the lines that the launcher shows for one bug in 384 played ranks.

COMMIT runs only at the smallest size of a part, since the releases need minutes and many gigabytes
for the others. With `--quick` all sizes are tiny, which only shows that the parts work.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import common
from bench.common import Figures, Goal
from bench.launch_cpu import export_package
from runtime.control.failures import Death
from runtime.control.replica import ELECTION_S
from runtime.launcher.session import LaunchEvent
from runtime.launcher.tracebacks import TracebackFolder
from runtime.status.report import Outcome, format_failure_box

MAX_GROWTH = 12 * 128 / 1000
"""How much more a host may cost the master in the large job than in the small one."""
MASTER_TURNS = 3
FAILING_RANKS = 384

Costs = dict[str, dict[str, float]]
"""By what was done, the value of each metric."""


def run_script(name: str, *size: int, package_root: Path = common.ROOT) -> Any:
    """Run a script of this folder in a new process, and return the JSON that it prints."""
    # With -P this folder stays off the path, where its `queue.py` would hide Python's.
    argv = [sys.executable, "-P", str(common.ROOT / "bench" / name), *map(str, size)]
    env = common.make_environment(PYTHONPATH=str(package_root))
    return json.loads(subprocess.check_output(argv, env=env))


def run_script_at_commit(commit: str, name: str, *size: int) -> Any:
    with common.make_workdir() as earlier:
        export_package(commit, earlier)
        return run_script(name, *size, package_root=earlier)


def tabulate(title: str, costs: Costs, goals: Sequence[Goal] = ()) -> Figures:
    figures = Figures(title, goals)
    for side, values in costs.items():
        figures.turns[side] = {metric: [value] for metric, value in values.items()}
    return figures


def measure_master(options: argparse.Namespace) -> list[Figures]:
    small_hosts, large_hosts = (3, 6) if options.quick else (128, 1000)
    small = f"{small_hosts} × 8"
    large = f"{large_hosts:,} × 8"
    turns_by_side: dict[str, list[Any]] = defaultdict(list)
    for _ in range(1 if options.quick else MASTER_TURNS):
        turns_by_side[small].append(run_script("scale_master.py", small_hosts))
        turns_by_side[large].append(run_script("scale_master.py", large_hosts))
    if options.beside:
        costs = run_script_at_commit(options.beside, "scale_master.py", small_hosts)
        turns_by_side[f"{small} at {options.beside}"].append(costs)

    goals = [
        Goal("CPU, s", large, small, ratio=MAX_GROWTH * large_hosts / small_hosts),
        Goal("longest step, s", large, absolute=ELECTION_S / 3),
    ]
    tables = []
    for phase in turns_by_side[small][0]:
        figures = Figures(f"the master: {phase}", goals)
        for side, turns in turns_by_side.items():
            figures.turns[side] = {
                "CPU, s": [turn[phase]["cpu_s"] for turn in turns],
                "longest step, s": [turn[phase]["longest_step_s"] for turn in turns],
                "answers, MB": [turn[phase]["answer_bytes"] / 1e6 for turn in turns],
            }
        tables.append(figures)
    return tables


def measure_agents(options: argparse.Namespace) -> list[Figures]:
    agent_count = 6 if options.quick else 1000
    side = f"{agent_count:,} agents"
    costs = {side: run_script("scale_agents.py", agent_count)}
    goals = [Goal("share of a core, %", side, absolute=20)]
    return [tabulate("the master: idle agents", costs, goals)]


def measure_weights(options: argparse.Namespace) -> list[Figures]:
    # The goals at 128 senders are a twentieth of what the release needs.
    bounds_by_size: dict[tuple[int, int], dict[str, float]] = {
        (64, 3_000): {},
        (128, 30_000): {"CPU, s": 49 / 20, "peak, MiB": 4.2 * 1024 / 20},
        (512, 30_000): {"peak, MiB": 512},
    }
    if options.quick:
        bounds_by_size = {(8, 48): {"peak, MiB": 512}}

    tables = []
    for size, bounds in bounds_by_size.items():
        title = f"a receiver's plan for {size[0]} senders × {size[1]:,} tensors"
        costs = run_script("scale_weights.py", *size)
        goals = [Goal(metric, side, absolute=bounds[metric]) for side in costs for metric in bounds]
        tables.append(tabulate(title, costs, goals))
        if options.beside and size == min(bounds_by_size):
            costs = run_script_at_commit(options.beside, "scale_weights.py", *size)
            tables.append(tabulate(f"the same at {options.beside}", costs))
    return tables


def measure_checkpoint(options: argparse.Namespace) -> list[Figures]:
    small_ranks, large_ranks, tensors = (16, 32, 10) if options.quick else (256, 1024, 1000)
    # The goals for the commit are a tenth of what the release needs.
    goals = [
        Goal("CPU, s", "commit", absolute=3.3),
        Goal("peak, MiB", "commit", absolute=143),
        Goal("CPU, s", "restore on 8 ranks fewer", "restore on the same ranks", ratio=5),
        Goal("peak, MiB", "restore on 8 ranks fewer", "restore on the same ranks", ratio=5),
    ]
    costs = run_script("scale_checkpoint.py", large_ranks, tensors)
    title = f"a checkpoint of {large_ranks:,} ranks × {tensors:,} tensors"
    tables = [tabulate(title, costs, goals)]
    if options.beside:
        costs = run_script("scale_checkpoint.py", small_ranks, tensors)
        tables.append(tabulate(f"the same of {small_ranks} ranks", costs))
        costs = run_script_at_commit(options.beside, "scale_checkpoint.py", small_ranks, tensors)
        tables.append(tabulate(f"the same of {small_ranks} ranks at {options.beside}", costs))
    return tables


def measure_screen(options: argparse.Namespace) -> list[Figures]:
    figures = Figures(f"one bug in {FAILING_RANKS} ranks", [Goal("lines", "shown", absolute=200)])
    printed_count, shown_count = asyncio.run(play_one_bug())
    figures.turns = {"printed": {"lines": [printed_count]}, "shown": {"lines": [shown_count]}}
    return [figures]


async def play_one_bug() -> tuple[int, int]:
    """Return how many lines the ranks print, and how many the launcher shows with its box."""
    frames = [f'  File "train.py", line {line}, in step\n    step()\n' for line in range(20)]
    traceback = f"Traceback (most recent call last):\n{''.join(frames)}ValueError: bad batch\n"
    error = {"type": "ValueError", "message": "ValueError: bad batch", "traceback": traceback}

    shown: list[LaunchEvent] = []
    folder = TracebackFolder(shown.append)
    deaths = []
    for rank in range(FAILING_RANKS):
        name = f"trainer-{rank}"
        folder.put(LaunchEvent("stderr", name=name, data=traceback.encode()))
        deaths.append(Death(name, "trainer", rank, code=1, error=error))
    folder.flush()

    box = format_failure_box(Outcome(1, "failed", failures=tuple(deaths)))
    texts = [box, *(event.data.decode() or event.text for event in shown)]
    return FAILING_RANKS * traceback.count("\n"), sum(len(text.splitlines()) for text in texts)


PARTS = {
    "master": measure_master,
    "agents": measure_agents,
    "weights": measure_weights,
    "checkpoint": measure_checkpoint,
    "screen": measure_screen,
}


def main() -> int:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="by default, all")
    parser.add_argument("--beside", metavar="COMMIT", help="a commit to compare with")
    parser.add_argument("--quick", action="store_true", help="use tiny sizes")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args()
    if not set(options.parts) <= PARTS.keys():
        parser.error(f"the parts are {', '.join(PARTS)}")

    figures = []
    for part in options.parts or PARTS:
        figures += PARTS[part](options)
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
