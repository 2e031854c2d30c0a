"""Measure the figures of `RESULTS.md`, and write them into it.

Each part runs in a process of its own. Its table is printed and saved when it ends, and a part that
fails does not end the others. A table is only printed if one of its runs failed, or with `--turns`
or `--scale`.
"""

from __future__ import annotations

import argparse
import importlib
import os
import subprocess
import sys
import time

from bench import common, results

PARTS = {
    "start": "bench.launch",
    "restart": "bench.recovery",
    "calls": "bench.calls",
    "samples": "bench.samples",
    "coordination": "bench.coordination",
    "hosts": "bench.hosts",
    "rollouts": "bench.rollouts",
    "map": "bench.mapping",
    "batches": "bench.batches",
    "busy": "bench.busy",
    "long-run": "bench.long_run",
    "workers": "bench.workers",
    "saves": "bench.saves",
    "s3": "bench.s3",
    "weights": "bench.weights",
    "weight-options": "bench.weights_options",
    "width": "bench.width",
    "data": "bench.data",
    "corpus": "bench.corpus",
    "cache": "bench.cache",
    "size": "bench.scale",
    "tensors": "bench.scale_tensors",
    "history": "bench.history",
}
"""The module of each part. Its `measure_rows(turns)` has the usual runs as its default."""


def run_part(part: str, options: argparse.Namespace) -> int:
    """Measure a part, and print and save its table. Return 1 if a run failed."""
    os.environ["BENCH_SCALE"] = str(options.scale)
    if options.peers:
        os.environ["BENCH_PEERS"] = os.path.abspath(options.peers)
    common.exit_on_sigterm()
    commit = results.describe_commit()

    began = time.monotonic()
    measure_rows = importlib.import_module(PARTS[part]).measure_rows
    rows = measure_rows(options.turns) if options.turns else measure_rows()
    print(f"  {part} took {time.monotonic() - began:.0f} s", file=sys.stderr)

    table = results.format_table(part, rows)
    print(table, *results.list_problems(rows), "", sep="\n", flush=True)
    if any(row.figures.errors for row in rows):
        return 1
    if not options.turns and options.scale == 1:
        results.save_table(part, table, commit)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--turns", type=int, default=0, help="the runs of every system")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for sizes and counts")
    parser.add_argument("--peers", default="", help="the folder of the baselines' environments")
    options = parser.parse_args()
    for part in options.parts:
        if part not in PARTS:
            parser.error(f"there is no part {part!r}; the parts are {', '.join(PARTS)}")

    common.compile_runtime()
    if len(options.parts) == 1:
        return run_part(options.parts[0], options)

    print(f"The machine has {results.describe_machine()}.\n", flush=True)
    settings = [f"--turns={options.turns}", f"--scale={options.scale}", f"--peers={options.peers}"]
    failed = []
    for part in options.parts or PARTS:
        if subprocess.call([sys.executable, "-m", "bench", part, *settings]) != 0:
            failed.append(part)
    if failed:
        print(f"These parts failed: {' '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
