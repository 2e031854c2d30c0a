"""Hands a line that our command `torchrun` cannot run to the `torchrun` that it stands in for.

Only the parser's refusals lead here. They are the same on all nodes, so the launchers never mix.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence

from runtime.errors import ConfigError

_STAND_IN_FOLDER = "torchrun-path"


def hand_over(arguments: Sequence[str], refusal: ConfigError) -> None:
    """Replace this process by the next `torchrun` on the PATH. Return only if there is none."""
    for folder in os.get_exec_path():
        command = shutil.which("torchrun", path=folder)
        if command is None or _is_stand_in(command):
            continue
        reason = str(refusal).splitlines()[0]
        sys.stderr.write(f"runtime: {command} takes over, since we refuse this line ({reason})\n")
        sys.stderr.flush()
        os.execv(command, [command, *arguments])


def _is_stand_in(command: str) -> bool:
    """Recognize our command, also behind a link or in another installation."""
    folder = os.path.dirname(os.path.realpath(command))
    return os.path.basename(folder) == _STAND_IN_FOLDER
