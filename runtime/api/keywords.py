"""Read the keywords of `start` and `submit` as the launcher's flags of the same names."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import Any

from runtime.errors import ConfigError, suggest_name
from runtime.job.validation import raise_problems
from runtime.launcher.command_line.flags import FLAGS_BY_NAME, Flag
from runtime.launcher.command_line.options import PER_ROLE_FLAGS, LaunchOptions, parse_options
from runtime.launcher.launch_kind import decide_launch_kind
from runtime.plan.plan import LaunchKind

_OPTIONS_WITHOUT_KEYWORD = (
    "help",
    "as_ray",
    "as_torchrun",
    "accelerate_config",
    "expects_local_rank",
    "run_path",
    "dashboard",
    "dry_run",
    "json",
    "stdin",
    "job_file",
    "entry_text",
    "module",
    "no_python",
    "nnodes",
    "numa_binding",
    *PER_ROLE_FLAGS,
)
"""The launch options that are no keyword arguments: a command line or the job itself sets them."""


def parse_keywords(keywords: Mapping[str, Any]) -> LaunchOptions:
    """Turn keyword arguments into launch options. Raise `ConfigError` for wrong ones."""
    flag_by_keyword = {
        name.removeprefix("--").replace("-", "_"): flag
        for name, flag in FLAGS_BY_NAME.items()
        if name.startswith("--") and flag.field not in _OPTIONS_WITHOUT_KEYWORD
    }
    problems = [
        f"start() and submit() have no option {keyword!r}{suggest_name(keyword, flag_by_keyword)}"
        for keyword in keywords
        if keyword not in flag_by_keyword
    ]
    raise_problems(problems)

    # The parser requires something to run, so name a dummy job file. The caller replaces it with
    # the real job.
    argv = ["--job=job"]
    for keyword, value in keywords.items():
        if value is not None and value is not False:
            argv += _format_flag(keyword, flag_by_keyword[keyword], value)
    if keywords.get("tag_output") is False:
        argv.append("--no-tag-output")

    options = parse_options(argv, os.environ)
    _refuse_command_only_launches(options)
    return options


def _format_flag(keyword: str, flag: Flag, value: Any) -> list[str]:
    """Write one keyword argument as the words of a command line."""
    if value is True:
        return [f"--{keyword}"]
    if isinstance(value, Mapping):
        # Variables are NAME=VALUE, and hosts are NAME:SLOTS.
        separator = "=" if flag.many else ":"
        value = [f"{key}{separator}{item}" for key, item in value.items()]
    if not isinstance(value, list | tuple):
        return [f"--{keyword}={value}"]
    if flag.many:
        return [f"--{keyword}={item}" for item in value]

    items = map(str, value)
    if flag.metavar == "WORDS":
        text = shlex.join(items)
    elif flag.metavar == "LOW:HIGH":
        text = ":".join(items)
    else:
        text = ",".join(items)
    return [f"--{keyword}={text}"]


def _refuse_command_only_launches(options: LaunchOptions) -> None:
    """Refuse a per-node launch and a submission to Slurm, which only the command can do."""
    launch_kind = decide_launch_kind(options, os.environ)
    if launch_kind is LaunchKind.PER_NODE:
        raise ConfigError(
            "PET_NNODES (or RUNTIME_NNODES) says that this is one of several nodes, each of which "
            "would start a job of its own: run `peer-runtime launch` on each, and call "
            "runtime.add_roles in a worker; or unset it"
        )
    if launch_kind is LaunchKind.SUBMISSION:
        raise ConfigError(
            'launcher="slurm": run this program inside an allocation (salloc, sbatch)'
        )
