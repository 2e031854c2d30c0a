"""Hands a line that our command `torchrun` cannot run to the `torchrun` that it stands in for.

Only the parser's refusals of a line for torchrun lead here. They are the same on all nodes, so the
launchers never mix. A mistake in one of our own flags or variables stays a refusal: torch's command
would reject the flag, or run the job without what the variable asks for.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Mapping, Sequence

from runtime.errors import ConfigError
from runtime.launcher.command_line.options import has_flag_that_torchrun_lacks, parse_options

_STAND_IN_FOLDER = "torchrun-path"


def is_left_to_torch(arguments: Sequence[str], env: Mapping[str, str]) -> bool:
    """Return whether we refuse a line for torchrun, and none of our own settings is the reason."""
    if has_flag_that_torchrun_lacks(arguments):
        return False
    foreign_env = {name: value for name, value in env.items() if not name.startswith("RUNTIME_")}
    problems = _find_problems(arguments, env)
    return bool(problems) and problems <= _find_problems(arguments, foreign_env)


def _find_problems(arguments: Sequence[str], env: Mapping[str, str]) -> set[str]:
    try:
        parse_options(["--as-torchrun", *arguments], env)
    except ConfigError as refusal:
        return set(str(refusal).splitlines())
    return set()


def hand_over(arguments: Sequence[str], refusal: ConfigError) -> None:
    """Replace this process by the next `torchrun` on the PATH. Return only if there is none."""
    for folder in os.get_exec_path():
        command = shutil.which("torchrun", path=folder)
        if command is None or _is_stand_in(command):
            continue
        reason = str(refusal).splitlines()[0]
        sys.stderr.write(
            f"runtime: {command} takes over, since peer-runtime does not support this command line "
            f"({reason}). It ignores options in RUNTIME_ variables\n"
        )
        sys.stderr.flush()
        os.execv(command, [command, *arguments])


def _is_stand_in(command: str) -> bool:
    """Recognize our command, also behind a link or in another installation."""
    folder = os.path.dirname(os.path.realpath(command))
    return os.path.basename(folder) == _STAND_IN_FOLDER
