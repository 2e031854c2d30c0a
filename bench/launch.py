"""Time a launch of 8 workers on this host, beside torchrun with the same script.

The clock stops when the last worker reaches the line behind its imports, since that is where a
script can begin to do something.
"""

from __future__ import annotations

import functools
import subprocess
import sys
import time
from pathlib import Path

from bench import common
from bench.common import Side
from bench.results import Row

WORKERS = 8

READY = "all are ready, s"

IMPORTS = {
    # transformers loads little until a class is asked for.
    "start 8 workers that import transformers": "from transformers import LlamaForCausalLM",
    "start 8 workers that import nothing": "",
}

SCRIPT = """
import os, sys, time
with open(os.path.join(sys.argv[1], "first." + os.environ["RANK"]), "w") as file:
    file.write(repr(time.monotonic()))
"""


def make_launch_argv(cwd: Path) -> list[str]:
    options = ["--nproc-per-node", str(WORKERS), "--log-dir", str(cwd / "logs")]
    return [sys.executable, "-m", "runtime.launch", *options]


def make_torchrun_argv(cwd: Path) -> list[str]:
    options = ["--standalone", "--nproc-per-node", str(WORKERS)]
    return [sys.executable, "-m", "torch.distributed.run", *options]


STARTERS = {
    "runtime": make_launch_argv,
    "torchrun": make_torchrun_argv,
}


def measure(starter: str, imports: str) -> dict[str, float]:
    """Return the seconds from the command until all workers are past `imports`."""
    with common.make_workdir() as cwd:
        script = cwd / "train.py"
        script.write_text(imports + SCRIPT)
        argv = [*STARTERS[starter](cwd), str(script), str(cwd)]
        began = time.monotonic()
        with common.start_process_tree(argv, cwd=cwd) as process:
            common.wait_for_exit(process, cwd, 300)
        stamps = [float(path.read_text()) for path in cwd.glob("first.*")]
    if len(stamps) != WORKERS:
        raise RuntimeError(f"{len(stamps)} of {WORKERS} workers ran")
    return {READY: max(stamps) - began}


def measure_rows(turns: int = 3) -> list[Row]:
    # Bring the libraries' files into memory, so that the first turn does not pay for the disk.
    code = "\n".join(["import torch.distributed.run", *IMPORTS.values()])
    subprocess.run([sys.executable, "-c", code], check=True)

    rows = []
    for what, imports in IMPORTS.items():
        sides = [Side(name, functools.partial(measure, name, imports)) for name in STARTERS]
        figures = common.take_turns(what, sides, turns)
        rows.append(Row(what, figures, READY, "s", ["torchrun"]))
    return rows
