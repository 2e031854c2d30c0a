"""Compare the CPU time of a launch of two workers with that at an earlier commit.

    python -m bench.launch_cpu COMMIT [--turns N]

It counts all processes of the launch. Twice: with an empty script, and with one that asks the
master for the job's members. The goal is to take no more than at COMMIT.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import subprocess
import sys
from pathlib import Path

from bench import common
from bench.common import Goal, Side
from runtime.processes import spawn

SCRIPTS = {"an empty script": "", "a script with a request": "import runtime\nruntime.members()\n"}


def export_package(commit: str, folder: Path) -> None:
    """Put the package `runtime` of a commit into `folder`."""
    archive = subprocess.check_output(["git", "archive", commit, "runtime"], cwd=common.ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)


def measure(root: Path, script: str) -> dict[str, float]:
    """Return the CPU time of one launch with the package in `root`."""
    with common.make_workdir() as cwd:
        (cwd / "train.py").write_text(script)
        options = ["--nproc-per-node", "2", "--log-dir", "logs", "train.py"]
        argv = [sys.executable, "-m", "runtime.launch", *options]
        env = common.make_environment(PYTHONPATH=str(root))
        before = os.times()
        with common.start_process_tree(argv, cwd=cwd, env=env) as process:
            common.wait_for_exit(process, cwd, 120)
        # A process counts once it is reaped, and some outlive the launcher.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()
        after = os.times()
    user_s = after.children_user - before.children_user
    system_s = after.children_system - before.children_system
    return {"CPU, s": user_s + system_s}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument("--turns", type=int, default=15, help="turns of every side")
    options = parser.parse_args()
    spawn.become_subreaper()
    figures = []
    with common.make_workdir() as earlier:
        export_package(options.commit, earlier)
        roots = {"now": common.ROOT, options.commit: earlier}
        for root in roots.values():
            subprocess.run([sys.executable, "-m", "compileall", "-q", root / "runtime"], check=True)
        goals = [Goal("CPU, s", "now", options.commit, 1)]
        for title, script in SCRIPTS.items():
            sides = [
                Side(name, functools.partial(measure, root, script)) for name, root in roots.items()
            ]
            figures.append(common.take_turns(f"launch: {title}", sides, options.turns, goals))
    return common.report(figures, as_json=False)


if __name__ == "__main__":
    sys.exit(main())
