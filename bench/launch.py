"""Time a launch of 8 workers on this host, to the first line of user code and to the exit.

Compared: `python -m runtime.launch`, torchrun with the same script, and eight plain `subprocess`
Pythons (the least that eight processes can cost). There are three scripts: `plain` imports
nothing, `torch` imports torch, and `transformers` imports a model's class. Their "first line" is
the one behind that import, since that is where a script can begin to do something.
"""

from __future__ import annotations

import functools
import subprocess
import sys
import time
from pathlib import Path

from bench import common
from bench.common import Goal, Side

WORKERS = 8

IMPORTS = {
    "plain": "",
    "torch": "import torch",
    # transformers loads little until a class is asked for.
    "transformers": "from transformers import LlamaForCausalLM",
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


def make_plain_argv(cwd: Path) -> list[str]:
    """Return the command of a Python that starts the workers itself and waits for them."""
    starter = cwd / "start_all.py"
    starter.write_text(
        "import os, subprocess, sys\n"
        "run = [subprocess.Popen([sys.executable, *sys.argv[1:]], env=os.environ | "
        "{'RANK': str(i)})\n"
        f"       for i in range({WORKERS})]\n"
        "sys.exit(max(p.wait() for p in run))\n"
    )
    return [sys.executable, str(starter)]


STARTERS = {
    "runtime": make_launch_argv,
    "torchrun": make_torchrun_argv,
    "subprocess": make_plain_argv,
}


def measure(starter: str, part: str) -> dict[str, float]:
    """Return the seconds from the command to the first line (of any, of all workers) and exit."""
    with common.make_workdir() as cwd:
        script = cwd / "train.py"
        script.write_text(IMPORTS[part] + SCRIPT)
        argv = [*STARTERS[starter](cwd), str(script), str(cwd)]
        began = time.monotonic()
        with common.start_process_tree(argv, cwd=cwd) as process:
            ended = common.wait_for_exit(process, cwd, 120)
        stamps = [float(path.read_text()) for path in cwd.glob("first.*")]
    if len(stamps) != WORKERS:
        raise RuntimeError(f"{len(stamps)} of {WORKERS} workers ran")
    return {
        "first line, s": min(stamps) - began,
        "first line of all, s": max(stamps) - began,
        "exit, s": ended - began,
    }


def compare(part: str, turns: int, names: list[str]) -> common.Figures:
    sides = [Side(name, functools.partial(measure, name, part)) for name in names]
    metrics = ("first line, s", "first line of all, s", "exit, s")
    goals = [Goal(metric, "runtime", "torchrun", 1 / 3) for metric in metrics]
    imports = f"with `{IMPORTS[part]}`" if IMPORTS[part] else "without `import torch`"
    title = f"launch: {WORKERS} workers, {imports}"
    return common.take_turns(title, sides, turns, goals)


def warm_up(parts: list[str]) -> None:
    """Bring the libraries' files into memory, so that the first turn does not pay for the disk."""
    code = "\n".join(["import torch.distributed.run", *(IMPORTS[part] for part in parts)])
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=7, quick=2, parts=list(IMPORTS))
    names = [name for name in STARTERS if not (options.without_ours and name == "runtime")]
    warm_up(options.parts)
    figures = [compare(part, options.turns, names) for part in options.parts]
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
