"""Run a function or class entry by itself: `python -m runtime.worker --entry package.module:run`.

`--dry-run` prints this command for each worker of such an entry. An entry needs a job around it,
for `current_worker()`, its process group and its calls. So this process becomes the launcher of a
job that has only this worker.
"""

from __future__ import annotations

import argparse
import os
import sys

from runtime.job.validation import IDENTITY_ENV
from runtime.processes.child import exec_program


def main() -> int:
    """Replace this process with a launcher. Return an exit code only if that fails."""
    parser = argparse.ArgumentParser(
        prog="python -m runtime.worker",
        description="Run a function or a class as the only worker of a new job.",
    )
    parser.add_argument("--entry", required=True, metavar="MODULE:OBJECT", help="what to run")
    entry = parser.parse_args().entry

    # Ignore the rank variables that `--dry-run` prints, since they describe a job that does not
    # exist. Warn if they ask for several ranks.
    world_size = os.environ.get("WORLD_SIZE", "1")
    if world_size != "1":
        sys.stderr.write(
            f"runtime: {entry} runs as rank 0 of 1, although WORLD_SIZE={world_size}; "
            "for more ranks use `python -m runtime.launch`\n"
        )
    for name in IDENTITY_ENV:
        os.environ.pop(name, None)
    return exec_program([sys.executable, "-m", "runtime.launch", "-n", "1", "--entry", entry])


if __name__ == "__main__":
    sys.exit(main())
