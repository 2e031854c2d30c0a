"""Measure what watching for hangs costs a training step.

Two ranks train a small model with DDP on gloo, and report each step. A step takes a few
milliseconds and holds the GIL for much of that, which is the worst case for a watcher thread.

"watched" has the default settings. "unwatched" has `--hang-timeout 0`, which turns the monitor off,
and its workers stop their watchers. On both sides the agent reads /proc once a second, and torch's
flight recorder is on, as it is by default.

A turn is shorter than the time between two readings of the whole recorder. So a watched rank times
one reading after its steps, and that reading's share is added to the time of a step.
"""

from __future__ import annotations

import functools
import sys

from bench import common
from bench.common import Side

RANKS = 2


def measure(is_watched: bool) -> dict[str, float]:
    """Run one job, and return its figures."""
    with common.make_workdir() as cwd:
        argv = [sys.executable, "-m", "runtime.launch", "--log-dir", str(cwd / "logs")]
        argv += ["--nproc-per-node", str(RANKS)]
        if not is_watched:
            argv += ["--hang-timeout", "0"]
        argv += ["-m", "bench.watching_job", "watched" if is_watched else "unwatched"]
        with common.start_process_tree(argv, cwd=cwd) as job:
            common.wait_for_exit(job, cwd, 120)
        figures: dict[str, float] = common.read_figures(cwd)
    return figures


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=10, quick=2)
    sides = [
        Side("unwatched", functools.partial(measure, is_watched=False)),
        Side("watched", functools.partial(measure, is_watched=True)),
    ]
    figures = common.take_turns(f"watching: DDP with {RANKS} ranks", sides, options.turns)
    return common.report([figures])


if __name__ == "__main__":
    sys.exit(main())
