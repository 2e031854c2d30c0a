"""Measure one program for Ray core on our package `ray` and on Ray.

Run it as `python -m bench.as_ray`. The variable `RAY_PYTHON` names a Python that has Ray and numpy,
unless this one has them. The program is `bench/as_ray_job.py`.
"""

from __future__ import annotations

import compileall
import os
import sys

from bench import as_ray_job, common, offline
from bench.common import Goal, Metrics, Side
from runtime.base import ray_path

OURS = "runtime"
THEIRS = "Ray"
TURN_LIMIT_S = 300

GOALS = [
    Goal(as_ray_job.START, OURS, THEIRS, ratio=1 / 4),
    Goal(as_ray_job.LONE_CALL, OURS, THEIRS, ratio=1 / 2),
    Goal(as_ray_job.BURST, OURS, THEIRS, ratio=1 / 4),
    Goal(as_ray_job.PUT, OURS, THEIRS, ratio=1 / 1.2),
    Goal(as_ray_job.LONE_TASK, OURS, THEIRS),
]


def measure_ours() -> Metrics:
    """Run one turn on our package `ray`."""
    return _run_program(sys.executable, [ray_path.FOLDER, str(common.ROOT)])


def measure_ray() -> Metrics:
    """Run one turn on Ray."""
    python = os.environ.get("RAY_PYTHON", sys.executable)
    return _run_program(python, [str(common.ROOT)])


def _run_program(python: str, import_path: list[str]) -> Metrics:
    """Run the program with `python`, and return its figures."""
    # Ray must not see a network, and our side is measured under the same conditions.
    command = offline.wrap([python, "-m", "bench.as_ray_job"])
    environment = common.make_environment(PYTHONPATH=os.pathsep.join(import_path))
    with common.make_workdir() as cwd:
        with common.start_process_tree(command, cwd=cwd, env=environment) as program:
            common.wait_for_exit(program, cwd, TURN_LIMIT_S)
        return common.read_figures(cwd)


def main() -> int:
    """Run both sides in turns. Return 1 if a turn failed or a goal was missed."""
    options = common.parse_options(__doc__, turns=5, quick=2)
    # pip has compiled Ray. A checkout that is compiled at each start would be at a disadvantage.
    compileall.compile_dir(common.ROOT / "runtime", quiet=1)
    sides = [Side(THEIRS, measure_ray)]
    if not options.without_ours:
        sides.insert(0, Side(OURS, measure_ours))
    figures = common.take_turns("A program for Ray", sides, options.turns, GOALS)
    return common.report([figures], as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
