"""Time a launch of 8 workers on this host, beside torchrun with the same script.

The clock stops when the last worker reaches the line behind its imports, since that is where a
script can begin to do something.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from bench import common, gpus, peers
from bench.common import Side
from bench.results import Row

WORKERS = 8

READY = "all are ready, s"

TRAINER_IMPORTS = """
import torch
from datasets import load_dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments
"""


class Case(NamedTuple):
    """What a script imports, and whether transformers finds torchao, which it then imports too."""

    imports: str
    has_torchao: bool = False


CASES = {
    "start 8 workers that import Trainer and datasets": Case(TRAINER_IMPORTS),
    "the same where torchao is installed": Case(TRAINER_IMPORTS, has_torchao=True),
    "start 8 workers that import only torch": Case("import torch"),
    "start 8 workers that import nothing": Case(""),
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


def measure(starter: str, imports: str, env: Mapping[str, str]) -> dict[str, float]:
    """Return the seconds from the command until all workers are past `imports`."""
    with common.make_workdir() as cwd:
        script = cwd / "train.py"
        script.write_text(imports + SCRIPT)
        argv = [*STARTERS[starter](cwd), str(script), str(cwd)]
        began = time.monotonic()
        with common.start_process_tree(argv, cwd=cwd, env=env) as process:
            common.wait_for_exit(process, cwd, 300)
        stamps = [float(path.read_text()) for path in cwd.glob("first.*")]
    if len(stamps) != WORKERS:
        raise RuntimeError(f"{len(stamps)} of {WORKERS} workers ran")
    return {READY: max(stamps) - began}


def measure_rows(turns: int = 3) -> list[Row]:
    rows = []
    for what, case in CASES.items():
        env = common.make_environment(**gpus.provide_gpus(WORKERS))
        if case.has_torchao:
            env["PYTHONPATH"] += os.pathsep + peers.prepare_torchao()
        # Bring the libraries' files into memory, so that the first turn does not pay for the disk.
        code = f"import torch.distributed.run\n{case.imports}"
        subprocess.run([sys.executable, "-c", code], env=env, check=True)

        sides = [
            Side(name, functools.partial(measure, name, case.imports, env)) for name in STARTERS
        ]
        figures = common.take_turns(what, sides, turns)
        rows.append(Row(what, figures, READY, "s", ["torchrun"]))
    return rows
