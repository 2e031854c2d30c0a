"""Declare the flags of `check`: its own, and those of `launch` that concern hosts."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from contextlib import suppress

from runtime.base.checks import parse_seconds
from runtime.launcher.command_line.flags import FLAGS_BY_NAME
from runtime.launcher.command_line.options import LaunchOptions, parse_options

_DEFAULT_STEP_TIMEOUT_S = 30.0
_LAUNCH_FLAGS = (
    "--hosts",
    "--hostfile",
    "--include",
    "--exclude",
    "--launcher",
    "--iface",
    "--port-range",
    "--connect-timeout",
    "--ssh-port",
    "--ssh-config",
    "--ssh-args",
    "--python",
    "--env",
    "--env-file",
    "--transport",
    "--config",
    "--log-dir",
)


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Declare the flags. Those of `launch` stay text, for `read_launch_options` to read."""
    parser.add_argument(
        "--json", action="store_true", help="print a report to attach to a bug report"
    )
    parser.add_argument(
        "--step-timeout",
        type=_parse_positive_seconds,
        default=_DEFAULT_STEP_TIMEOUT_S,
        metavar="SECONDS",
        help=(
            f"time limit for each step of the check (default: {_DEFAULT_STEP_TIMEOUT_S:g}); "
            "a process group has three times as long to form"
        ),
    )
    parser.add_argument(
        "--storage",
        default="",
        metavar="PATH",
        help="also save and restore from all hosts in this folder or s3://bucket/prefix",
    )
    group = parser.add_argument_group("as for launch")
    for name in _LAUNCH_FLAGS:
        flag = FLAGS_BY_NAME[name]
        group.add_argument(
            *flag.spellings,
            action="append",
            default=[],
            dest=flag.field,
            # Cut the placeholder at "[", since argparse takes brackets for its own usage syntax.
            metavar=flag.metavar.partition("[")[0],
            help=flag.help,
        )


def read_launch_options(arguments: argparse.Namespace, env: Mapping[str, str]) -> LaunchOptions:
    """Read the flags of `launch`, and their variables, with its parser. Raise `ConfigError`."""
    words = []
    for name in _LAUNCH_FLAGS:
        for text in getattr(arguments, FLAGS_BY_NAME[name].field):
            words.append(f"{name}={text}")
    parsed = parse_options([*words, "--job=check"], env)

    # Keep only the options of `_LAUNCH_FLAGS`. The parser has also read variables such as
    # RUNTIME_DETACH or PET_NNODES, which are meant for the user's own jobs.
    fields = [FLAGS_BY_NAME[name].field for name in _LAUNCH_FLAGS]
    return LaunchOptions(**{field: getattr(parsed, field) for field in fields})


def _parse_positive_seconds(text: str) -> float:
    with suppress(ValueError):
        seconds = parse_seconds(text)
        if seconds > 0:
            return seconds
    raise argparse.ArgumentTypeError(f"{text!r} is no number of seconds above 0")
