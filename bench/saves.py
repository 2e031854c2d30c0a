"""Measure the rows about checkpoints, with the programs of `checkpoint.py` and `zero_job.py`."""

from __future__ import annotations

import argparse
import os
import sys
from functools import partial

from bench import checkpoint, common, timing
from bench.common import Figures, Side
from bench.results import Row
from tests.support.large_trainers import install_large_trainers

TENSORS = 128
DCP = "DCP"
ASYNC_SAVE = "`dcp.async_save` with its stager"
FIRST_WAIT = "the trainer's wait at the first save"
IN_ONE_JOB = {
    "later_wait": ("its wait at a later save", ASYNC_SAVE),
    "overlapped_wait": ("the same beside 0.2 s of forward and backward", ASYNC_SAVE),
    "durable": ("save until it is durable", "`dcp.save`"),
    "restore": ("restore from the page cache", "`dcp.load`"),
}
"""The title and the baseline of each row, by its name in `checkpoint.MEASUREMENTS`."""
DEEPSPEED_SAVE = "DeepSpeed's save to disk"
_JOB_LIMIT_S = 600


def measure_first_wait(side: str, mib: int) -> common.Metrics:
    options = argparse.Namespace(mib=mib, tensors=TENSORS, device="cpu", dir=None)
    return {FIRST_WAIT: checkpoint.launch_first_save(side, options)}


def compare_in_one_job(mib: int, turns: int) -> Figures:
    """Run a job whose worker takes the turns of both sides, and return their seconds."""
    argv = [sys.executable, "-m", "bench.checkpoint", f"--mib={mib}", f"--tensors={TENSORS}"]
    argv += [f"--turns={turns}", "--device=cpu", "--figures=figures.json", "--only", *IN_ONE_JOB]
    with common.make_workdir() as cwd, common.start_process_tree(argv, cwd=cwd) as job:
        common.wait_for_exit(job, cwd, _JOB_LIMIT_S)
        seconds = common.read_figures(cwd)
    return Figures("later saves", {"runtime": seconds["ours"], DCP: seconds["torch"]})


def compare_with_deepspeed(mib: int, turns: int) -> Figures:
    """Return the seconds for which two ranks of ZeRO wait for each side's save."""
    argv = [sys.executable, "-m", "runtime.launch", "-n", "2", "--log-dir", "logs"]
    argv += ["-m", "bench.zero_job", str(mib), str(turns)]
    import_path = os.pathsep.join(map(str, [common.ROOT, install_large_trainers()]))
    env = common.make_environment() | {"PYTHONPATH": import_path, "DS_ACCELERATOR": "cpu"}
    with common.make_workdir() as cwd, common.start_process_tree(argv, cwd=cwd, env=env) as job:
        common.wait_for_exit(job, cwd, _JOB_LIMIT_S)
        return Figures("saves of ZeRO", common.read_figures(cwd))


def measure_rows(turns: int = 5) -> list[Row]:
    mib = timing.scale_count(512)
    sides = [
        Side("runtime", partial(measure_first_wait, "ours", mib)),
        Side(DCP, partial(measure_first_wait, "torch", mib)),
    ]
    first = common.take_turns("the first save", sides, turns)
    later = compare_in_one_job(mib, turns)
    rows = [Row(FIRST_WAIT, first, FIRST_WAIT, "s", [DCP], label=ASYNC_SAVE)]
    for name, (title, baseline) in IN_ONE_JOB.items():
        rows.append(Row(title, later, name, "s", [DCP], label=baseline))
    zero = compare_with_deepspeed(mib, turns)
    for name in ("ZeRO-2", "ZeRO-3"):
        title = f"an in-memory checkpoint of {name}"
        rows.append(Row(title, zero, name, "s", ["DeepSpeed"], label=DEEPSPEED_SAVE))
    return rows
