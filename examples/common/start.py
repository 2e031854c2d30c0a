"""Start the job of an example with the options that were given to its `run.py`."""

from __future__ import annotations

import argparse
import os
import sys
import tomllib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

from runtime import JobSpec
from runtime.job_toml import job_from_toml
from runtime.plan.hostinfo import count_gpus

ROOT = Path(__file__).resolve().parents[2]


def start(
    parser: argparse.ArgumentParser,
    folder: Path,
    fast: Mapping[str, Any],
    batch_sizes: Mapping[str, int],
) -> NoReturn:
    """Become the launcher of `folder`'s job.toml, with the command's options in its `[config]`.

    `--fast` sets what `fast` holds. Options that the parser does not know go to the launcher.
    `batch_sizes` are the settings that say how much one trainer takes, with their defaults.
    """
    options, launcher_options = parser.parse_known_args()
    overrides = {name: value for name, value in vars(options).items() if value is not None}
    preset = fast if overrides.pop("fast") else {}
    trainers = overrides.pop("trainers", None)
    overrides.update(overrides.pop("set", []))

    job = job_from_toml((folder / "job.toml").read_text())
    out = Path(overrides.pop("out", job.config["out"])).resolve()
    job = replace(job, config={**job.config, **preset, **overrides, "out": str(out)})

    if trainers is None and count_gpus() == 1:
        print("this machine has one GPU, and NCCL needs one for each trainer: using --trainers 1")
        trainers = 1
    if trainers is not None:
        job = resize_trainers(job, trainers, batch_sizes)

    out.mkdir(parents=True, exist_ok=True)
    (out / "job.toml").write_text(job.to_toml())
    os.chdir(ROOT)  # where the workers find `examples`
    command = [sys.executable, "-m", "runtime.launch", "--job", str(out / "job.toml")]
    sys.stdout.flush()
    os.execv(sys.executable, [*command, *launcher_options])


def resize_trainers(job: JobSpec, count: int, batch_sizes: Mapping[str, int]) -> JobSpec:
    """Return the job with `count` trainers, which together take as much in a step as before."""
    trainer = job.roles["trainer"]
    config = dict(job.config)
    for name, default in batch_sizes.items():
        config[name] = config.get(name, default) * trainer.total // count
    resized = replace(trainer, total=count, nproc_per_node=count)
    return replace(job, config=config, roles={**job.roles, "trainer": resized})


def parse_setting(text: str) -> tuple[str, Any]:
    """Read `name=value` as a line of job.toml."""
    try:
        (setting,) = tomllib.loads(text).items()
    except ValueError:
        message = f"{text!r}: write NAME=VALUE as in job.toml, such as learning_rate=1e-3"
        raise argparse.ArgumentTypeError(message) from None
    return setting


def make_parser(description: str, steps: int, out: str, fast: str) -> argparse.ArgumentParser:
    """Return a parser for the options of every example. The arguments go into its help text."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--steps", type=int, help=f"how long to train ({steps})")
    parser.add_argument(
        "--trainers",
        type=int,
        choices=[1, 2, 4, 8],
        help="how many share each step's batch (2, or 1 on a machine with one GPU)",
    )
    parser.add_argument("--seed", type=int, help="of everything that is drawn by chance (0)")
    parser.add_argument("--out", type=Path, help=f"where all results go ({out})")
    parser.add_argument(
        "--eval-every", type=int, metavar="N", help="measure the curve every N steps (25)"
    )
    parser.add_argument("--checkpoint-every", type=int, metavar="N", help="save every N steps (25)")
    parser.add_argument(
        "--resume", action="store_true", default=None, help="go on from the newest checkpoint"
    )
    parser.add_argument(
        "--set",
        type=parse_setting,
        action="append",
        metavar="NAME=VALUE",
        help="any other setting of settings.py",
    )
    parser.add_argument("--fast", action="store_true", help=fast)
    return parser
