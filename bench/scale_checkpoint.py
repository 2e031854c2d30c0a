"""Measure a commit of 1,024 played ranks × 1,000 tensors, and one rank's restores of it.

    python -m bench.scale_checkpoint [COMMIT]

The figures are CPU time and peak memory. The release, or COMMIT, runs beside it at 256 ranks only,
since it takes a minute at 1,024. The goals for the commit are a tenth of what the release needs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from bench import common
from bench.common import Figures, Goal
from bench.launch_cpu import export_package

RELEASE = "8762c46"
TENSORS = 1000
RANKS = 1024
RANKS_BESIDE_RELEASE = 256

GOALS = [
    Goal("CPU, s", "commit", absolute=3.3),
    Goal("peak, MiB", "commit", absolute=143),
    Goal("CPU, s", "restore on 8 ranks fewer", "restore on the same ranks", ratio=5),
    Goal("peak, MiB", "restore on 8 ranks fewer", "restore on the same ranks", ratio=5),
]


def run_turn(root: Path, ranks: int, label: str = "") -> dict[str, dict[str, list[float]]]:
    """Return the figures of the package in `root`, by what was done followed by `label`."""
    argv = [sys.executable, "-m", "bench.scale_checkpoint_job", str(ranks), str(TENSORS)]
    env = common.make_environment(PYTHONPATH=os.pathsep.join([str(root), str(common.ROOT)]))
    costs = json.loads(subprocess.check_output(argv, cwd=root, env=env))
    return {
        action + label: {metric: [value] for metric, value in cost.items()}
        for action, cost in costs.items()
    }


def measure(commit: str | None = RELEASE) -> int:
    """Print the figures, beside `commit` unless that is None. Return 1 if a goal is missed."""
    title = f"a checkpoint of {RANKS:,} ranks × {TENSORS:,} tensors"
    figures = [Figures(title, GOALS, run_turn(common.ROOT, RANKS))]
    if commit is not None:
        turns = run_turn(common.ROOT, RANKS_BESIDE_RELEASE)
        with common.make_workdir() as earlier:
            export_package(commit, earlier)
            turns |= run_turn(earlier, RANKS_BESIDE_RELEASE, f", at {commit}")
        figures.append(Figures(f"the same of {RANKS_BESIDE_RELEASE} ranks", turns=turns))
    return common.report(figures, as_json=False)


if __name__ == "__main__":
    sys.exit(measure(*sys.argv[1:2]))
