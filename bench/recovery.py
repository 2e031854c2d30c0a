"""Kill one of four workers, and measure how long it takes until all four pass a barrier again.

The workers import torch, form a gloo group and all-reduce in a loop. `kill -9` hits rank 2; the
clock stops when all four workers of the next attempt have formed their group again and passed
`dist.barrier()`. Compared with torchrun `--max-restarts 3`. It runs with
TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1: without that, torchrun of torch 2.13 does not come back from
such a death at all (the new ranks wait in the old store).
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import time
from pathlib import Path

from bench import common
from bench.common import Goal, Side

WORKERS = 4
VICTIM = 2

SCRIPT = """
import os, sys, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
dist.barrier()
name = f"{os.environ['TORCHELASTIC_RESTART_COUNT']}.{dist.get_rank()}"
path = os.path.join(sys.argv[1], name)
with open(path + ".new", "w") as file:
    file.write(f"{time.monotonic()!r} {os.getpid()}")
os.rename(path + ".new", os.path.join(sys.argv[1], "up." + name))
x = torch.ones(1000)
while name.startswith("0."):
    dist.all_reduce(x)
    time.sleep(0.01)
dist.destroy_process_group()
"""


def make_launch_argv(cwd: Path) -> list[str]:
    options = ["--nproc-per-node", str(WORKERS), "--max-restarts", "3"]
    return [sys.executable, "-m", "runtime.launch", *options, "--log-dir", str(cwd / "logs")]


def make_torchrun_argv(cwd: Path) -> list[str]:
    options = ["--standalone", "--nproc-per-node", str(WORKERS), "--max-restarts", "3"]
    return [sys.executable, "-m", "torch.distributed.run", *options]


STARTERS = {"runtime": make_launch_argv, "torchrun": make_torchrun_argv}


def read_stamps(cwd: Path, attempt: int) -> dict[int, tuple[float, int]]:
    """Return, by rank, when each worker of this attempt passed its barrier, and its pid."""
    stamps = {}
    for path in cwd.glob(f"up.{attempt}.*"):
        at, pid = path.read_text().split()
        stamps[int(path.suffix[1:])] = (float(at), int(pid))
    return stamps


def measure(starter: str) -> dict[str, float]:
    """Return the seconds from the kill until all workers have passed their new barrier."""
    with common.make_workdir() as cwd:
        script = cwd / "train.py"
        script.write_text(SCRIPT)
        argv = [*STARTERS[starter](cwd), str(script), str(cwd)]
        env = common.make_environment(TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
        began = time.monotonic()
        with common.start_process_tree(argv, cwd=cwd, env=env) as process:
            common.wait_for(lambda: len(read_stamps(cwd, 0)) == WORKERS, process, cwd)
            first = max(at for at, _ in read_stamps(cwd, 0).values())
            time.sleep(0.7)
            killed = time.monotonic()
            os.kill(read_stamps(cwd, 0)[VICTIM][1], signal.SIGKILL)
            common.wait_for(
                lambda: len(read_stamps(cwd, 1)) == WORKERS or process.poll() == 0, process, cwd
            )
            common.wait_for_exit(process, cwd, 60)
            back = read_stamps(cwd, 1)
    if len(back) != WORKERS:
        raise RuntimeError(f"{len(back)} of {WORKERS} workers came back")
    return {
        "back behind the barrier, s": max(at for at, _ in back.values()) - killed,
        "first start to the barrier, s": first - began,
    }


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=7, quick=2)
    names = [name for name in STARTERS if not (options.without_ours and name == "runtime")]
    sides = [Side(name, functools.partial(measure, name)) for name in names]
    goals = [Goal("back behind the barrier, s", "runtime", "torchrun", 0.35)]
    title = f"recovery: kill -9 of one of {WORKERS} workers with a gloo group"
    figures = common.take_turns(title, sides, options.turns, goals)
    return common.report([figures], as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
