"""Read a torchrun command line that a user has pasted into `JobBuilder.by_run_cmd`."""

from __future__ import annotations

import logging
import os
import re
import shlex
from dataclasses import fields

from runtime.errors import ConfigError
from runtime.launcher.command_line.foreign_flags import REASON_BY_IGNORED_FLAG
from runtime.launcher.command_line.options import LaunchOptions, parse_options

logger = logging.getLogger(__name__)

_LAUNCHER_PATTERN = (
    r"torchrun|dlrover-run|peer-runtime launch"
    r"|python[\d.]* -m (torch\.distributed\.run|runtime\.launch)"
)
_DLROVER_SWITCHES = ("--network-check", "--comm-perf-test")
_LINE_CONTINUATION_PATTERN = r"\\\r?\n"
_QUOTED_OR_ESCAPED_PATTERN = r"""\\.|'[^']*'|"[^"$`]*\""""
_SHELL_SYNTAX_PATTERN = r"[|&;<>`]|\$[\w{(]+"

_JOB_OPTION_PREFIXES = (
    "entry",
    "env",
    "expects_local_rank",
    "ignored_flags",
    "init_process_group",
    "job_id",
    "master_",
    "max_restarts",
    "memory_limit",
    "monitor_",
    "nnodes",
    "node_rank",
    "notice",
    "nproc_per_node",
    "preload",
    "python",
    "rdzv_",
    "role",
    "standalone",
    "start_method",
    "total",
    "virtual_local_rank",
    "workdir",
)
"""A `JobSpec` either keeps the options whose names begin like this, or does not need them."""


def parse_launch_command(command: str) -> tuple[dict[str, str], LaunchOptions]:
    """Return the variables that are set in front of the command, and the launcher's options.

    Raise `ValueError` if the command is not understood.
    """
    words = shlex.split(re.sub(_LINE_CONTINUATION_PATTERN, " ", command))
    _refuse_shell_syntax(command)
    env, words = _split_off_env_assignments(words)
    options = parse_options(_strip_launcher_words(words, command), {})
    if options.entry is None:
        raise ConfigError(f"{command!r} names no program")
    if options.uses_accelerate:
        raise ConfigError("accelerate's config and options are read only by `peer-runtime launch`")
    for name in options.ignored_flags:
        logger.warning("by_run_cmd: %s has no effect: %s", name, REASON_BY_IGNORED_FLAG[name])
    _warn_of_launch_only_options(options)
    return env, options


def _refuse_shell_syntax(command: str) -> None:
    syntax = re.search(_SHELL_SYNTAX_PATTERN, re.sub(_QUOTED_OR_ESCAPED_PATTERN, "", command))
    if syntax:
        raise ConfigError(
            f"{syntax[0]!r} needs a shell, and none runs this command: "
            "leave it out, or quote it with '…'"
        )


def _split_off_env_assignments(words: list[str]) -> tuple[dict[str, str], list[str]]:
    """Return the leading NAME=VALUE words as a dict, and the words after them."""
    env: dict[str, str] = {}
    for index, word in enumerate(words):
        assignment = re.fullmatch(r"(\w+)=(.*)", word)
        if assignment is None:
            return env, words[index:]
        env[assignment[1]] = assignment[2]
    return env, []


def _strip_launcher_words(words: list[str], command: str) -> list[str]:
    """Return a command's words without the launcher, such as `python -m torch.distributed.run`."""
    program = os.path.basename(words[0]) if words else ""
    beginning = " ".join([program, *words[1:3]]) + " "
    match = re.match(f"({_LAUNCHER_PATTERN}) ", beginning)
    if match is None:
        raise ConfigError(
            f"{command!r} must begin with torchrun or python -m torch.distributed.run"
        )
    launcher = match[1]
    arguments = words[len(launcher.split()) :]
    if launcher == "dlrover-run":
        return [word for word in arguments if word.replace("_", "-") not in _DLROVER_SWITCHES]
    return arguments


def _warn_of_launch_only_options(options: LaunchOptions) -> None:
    """Warn of each option of the command that a `JobSpec` cannot keep, since it is for a launch."""
    defaults = LaunchOptions()
    for name in (field.name for field in fields(options)):
        is_changed = getattr(options, name) != getattr(defaults, name)
        if is_changed and not name.startswith(_JOB_OPTION_PREFIXES):
            logger.warning(
                "by_run_cmd: %s is an option of the launch, and is ignored here; give it to "
                "submit() or start()",
                name,
            )
