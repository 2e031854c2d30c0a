"""Time a start of 8 workers on this host, and their restart, beside torchrun with the same script.

The clock stops when the last worker has finished its first training step. The step runs on the GPUs
if there are any, which the workers share if there are fewer than 8. For a restart, the clock starts
when one worker gets SIGKILL.
"""

from __future__ import annotations

import functools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from bench import common, gpus, peers, timing
from bench.common import Figures, Side
from bench.results import Row

WORKERS = 8
LIMIT_S = 300

START = "start, s"
RESTART = "restart, s"

# The scripts are put together from texts, since the launcher preloads what a script imports.
TRAINER_IMPORTS = """
import torch
from datasets import load_dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig
from transformers import Trainer, TrainingArguments
"""

SELECT_DEVICE = """
device = sys.argv[1]
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
"""

LLAMA_STEP = """
sizes = {"vocab_size": 1024, "hidden_size": 128, "intermediate_size": 256}
config = LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=4, use_cache=False)
model = AutoModelForCausalLM.from_config(config).to(device)
optimizer = torch.optim.AdamW(model.parameters())
tokens = torch.randint(1024, (4, 64), device=device)
loss = model(tokens, labels=tokens).loss
loss.backward()
optimizer.step()
loss.item()
"""

LINEAR_STEP = """
model = torch.nn.Linear(128, 128, device=device)
optimizer = torch.optim.AdamW(model.parameters())
loss = model(torch.ones(4, 128, device=device)).sum()
loss.backward()
optimizer.step()
loss.item()
"""

SCRIPT = """
import json, os, sys, time
began = time.monotonic()
{imports}
imported = time.monotonic()
{step}
stamp = [time.monotonic(), began, imported, os.getpid()]

attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
rank = os.environ["RANK"]
with open("new." + rank, "w") as file:
    json.dump(stamp, file)
os.rename("new." + rank, "stamp." + attempt + "." + rank)
if attempt == "0":
    time.sleep(3600)  # The benchmark now kills one worker, and the launcher ends the others.
"""


class Case(NamedTuple):
    """What a script does, and whether transformers finds torchao, which it then imports too."""

    title: str
    imports: str
    step: str
    has_torchao: bool = False


class Stamp(NamedTuple):
    """When a worker has finished its first step, begun its script, and finished its imports."""

    stepped_at: float
    began_at: float
    imported_at: float
    pid: int


CASES = {
    "trainer": Case("Trainer and datasets", TRAINER_IMPORTS, SELECT_DEVICE + LLAMA_STEP),
    "torchao": Case(
        "those and torchao", TRAINER_IMPORTS, SELECT_DEVICE + LLAMA_STEP, has_torchao=True
    ),
    "torch": Case("only torch", "import torch", SELECT_DEVICE + LINEAR_STEP),
    "nothing": Case("nothing, and take no step", "", ""),
}

LAUNCHERS = {
    "runtime": ["runtime.launch", "--log-dir=logs"],
    "torchrun": ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"],
}


def count_workers() -> int:
    return timing.scale_count(WORKERS, least=2)


def write_script(case: Case, cwd: Path) -> None:
    (cwd / "train.py").write_text(SCRIPT.format(imports=case.imports, step=case.step))


def wait_for_stamps(attempt: int, launcher: subprocess.Popen[bytes], cwd: Path) -> list[Stamp]:
    """Wait until all workers of an attempt have finished a step, and return their stamps."""
    paths = [cwd / f"stamp.{attempt}.{rank}" for rank in range(count_workers())]
    common.wait_for(lambda: all(map(Path.exists, paths)), launcher, cwd, LIMIT_S)
    return [Stamp(*json.loads(path.read_text())) for path in paths]


def compute_figures(metric: str, since: float, stamps: list[Stamp]) -> dict[str, float]:
    """Return the seconds until the last worker's first step, and where that worker spent them."""
    last = max(stamps)
    event = metric.removesuffix(", s")
    figures = {
        metric: last.stepped_at - since,
        f"{event}: until the script begins, s": last.began_at - since,
        f"{event}: its imports, s": last.imported_at - last.began_at,
        f"{event}: its device, model and step, s": last.stepped_at - last.imported_at,
    }
    return {name: round(seconds, 3) for name, seconds in figures.items()}


def measure(side: str, case: Case, device: str, env: Mapping[str, str]) -> dict[str, float]:
    """Start the workers, kill one when all have finished a step, and time both attempts."""
    options = [f"--nproc-per-node={count_workers()}", "--max-restarts=1"]
    argv = [sys.executable, "-m", *LAUNCHERS[side], *options, "train.py", device]
    with common.make_workdir() as cwd:
        write_script(case, cwd)
        launched_at = time.monotonic()
        with common.start_process_tree(argv, cwd=cwd, env=env) as launcher:
            started = wait_for_stamps(0, launcher, cwd)
            killed_at = time.monotonic()
            os.kill(started[-1].pid, signal.SIGKILL)
            restarted = wait_for_stamps(1, launcher, cwd)
            common.wait_for_exit(launcher, cwd, LIMIT_S)
    start = compute_figures(START, launched_at, started)
    return start | compute_figures(RESTART, killed_at, restarted)


def warm_up(case: Case, device: str, env: Mapping[str, str]) -> None:
    """Run the script once, so that the first turn does not read the libraries from the disk."""
    last_attempt = {"TORCHELASTIC_RESTART_COUNT": "1", "RANK": "0", "LOCAL_RANK": "0"}
    code = "import runpy, torch.distributed.run; runpy.run_path('train.py')"
    argv = [sys.executable, "-c", code, device]
    with common.make_workdir() as cwd:
        write_script(case, cwd)
        subprocess.run(argv, cwd=cwd, env={**env, **last_attempt}, check=True)


def compare(case: Case, turns: int) -> Figures:
    env = common.make_environment(**gpus.provide_gpus(count_workers()))
    if case.has_torchao:
        env["PYTHONPATH"] += os.pathsep + peers.prepare_torchao()
    device = gpus.choose_device()
    warm_up(case, device, env)

    sides = [Side(name, functools.partial(measure, name, case, device, env)) for name in LAUNCHERS]
    title = f"{count_workers()} workers on {device} that import {case.title}"
    return common.take_turns(title, sides, turns)


def measure_rows(turns: int = 3) -> list[Row]:
    rows = []
    for case in CASES.values():
        figures = compare(case, turns)
        what = f"start {count_workers()} workers that import {case.title}"
        rows.append(Row(what, figures, START, "s", ["torchrun"]))
        rows.append(Row("restart them after a `kill -9`", figures, RESTART, "s", ["torchrun"]))
    return rows


def main() -> int:
    """Run the chosen cases, and print where the time went. Return the exit code."""
    options = common.parse_options(__doc__ or "", turns=3, quick=1, parts=list(CASES))
    common.compile_runtime()
    return common.report([compare(CASES[name], options.turns) for name in options.parts])


if __name__ == "__main__":
    sys.exit(main())
