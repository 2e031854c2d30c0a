"""Measure what a job of a thousand hosts costs its single processes, in CPU time.

    python -m bench.scale [PART ...] [--beside COMMIT] [--hosts N]

The parts are:

- `master`: each phase of a played job (`scale_master.py`), at 128 × 8 ranks and at `--hosts`.
  COMMIT is played only at 128, since the releases need tens of gigabytes at 1,000.
- `agents`: the heartbeats of real, idle agents (`scale_agents.py`).
- `screen`: the lines that the launcher shows for one bug in 384 played ranks.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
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

SMALL_HOSTS = 128
MAX_GROWTH = 12 * SMALL_HOSTS / 1000
"""How much more a host may cost in the large job than in the small one."""
FAILING_RANKS = 384


def run_script(name: str, size: int, package_root: Path = common.ROOT) -> Any:
    """Run a script of this folder in a new process, and return the JSON that it prints."""
    # With -P this folder stays off the path, where its `queue.py` would hide Python's.
    argv = [sys.executable, "-P", str(common.ROOT / "bench" / name), str(size)]
    env = common.make_environment(PYTHONPATH=str(package_root))
    return json.loads(subprocess.check_output(argv, env=env))


def measure_master(options: argparse.Namespace) -> list[Figures]:
    small = f"{SMALL_HOSTS} × 8"
    large = f"{options.hosts:,} × 8"
    costs_by_side = {
        small: run_script("scale_master.py", SMALL_HOSTS),
        large: run_script("scale_master.py", options.hosts),
    }
    if options.beside:
        with common.make_workdir() as earlier:
            export_package(options.beside, earlier)
            costs = run_script("scale_master.py", SMALL_HOSTS, earlier)
        costs_by_side[f"{small} at {options.beside}"] = costs

    goals = [
        Goal("CPU, s", large, small, ratio=MAX_GROWTH * options.hosts / SMALL_HOSTS),
        Goal("longest step, s", large, absolute=ELECTION_S / 3),
    ]
    tables = []
    for phase in costs_by_side[small]:
        figures = Figures(f"the master: {phase}", goals)
        for side, costs in costs_by_side.items():
            figures.turns[side] = {
                "CPU, s": [costs[phase]["cpu_s"]],
                "longest step, s": [costs[phase]["longest_step_s"]],
                "answers, MB": [costs[phase]["answer_bytes"] / 1e6],
            }
        tables.append(figures)
    return tables


def measure_agents(options: argparse.Namespace) -> list[Figures]:
    side = f"{options.hosts:,} agents"
    figures = Figures("the master: idle agents", [Goal("share of a core, %", side, absolute=20)])
    measured = run_script("scale_agents.py", options.hosts)
    figures.turns[side] = {metric: [value] for metric, value in measured.items()}
    return [figures]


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


PARTS = {"master": measure_master, "agents": measure_agents, "screen": measure_screen}


def main() -> int:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="by default, all")
    parser.add_argument("--beside", metavar="COMMIT", help="a commit to compare with")
    parser.add_argument("--hosts", type=int, default=1000, help="the size of the large job")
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
