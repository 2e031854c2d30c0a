"""Set what `ps` and `top` show for our processes, in place of "python" and its arguments."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from contextlib import suppress

_MAX_PROCESS_NAME_LENGTH = 15
_KEEP_ENVIRONMENT_VARIABLE = "SPT_NOENV"
"""Keeps setproctitle from overwriting /proc/PID/environ to make room for long titles."""


@functools.cache
def _load_title_setter() -> Callable[[str], None] | None:
    """Return the function that sets the command line, or None if its library is missing.

    Call this before the environment is replaced. The library finds the command line in memory by
    the variables that the process was started with.
    """
    try:
        import setproctitle
    except ImportError:  # A title is only cosmetic.
        return None
    was_set = _KEEP_ENVIRONMENT_VARIABLE in os.environ
    if not was_set:
        os.environ[_KEEP_ENVIRONMENT_VARIABLE] = "1"
    setproctitle.getproctitle()  # The first call finds the command line.
    if not was_set:
        del os.environ[_KEEP_ENVIRONMENT_VARIABLE]
    return setproctitle.setproctitle


def set_command_line(text: str) -> None:
    """Show `text` in `ps aux`. The first call must come before the environment is replaced."""
    set_process_title = _load_title_setter()
    if set_process_title is not None:
        with suppress(UnicodeEncodeError):
            set_process_title(text)


def set_title(worker_name: str, job_id: str) -> None:
    """Show a worker's name in `top`, and its name and its job in `ps aux`.

    The program's arguments are left out, since every user of the host can read a title.
    """
    set_command_line(f"runtime worker {worker_name} of job {job_id}")
    # Set the name last, since setproctitle overwrites it with the beginning of the title.
    set_name(worker_name)


def set_name(name: str) -> None:
    """Set the name that `top` shows, and that `pkill` and `killall` look at.

    Many launch scripts begin by ending all processes whose name contains "python" or "ray".
    The name must have no space, or Slurm's `proctrack/linuxproc` sends the process no signals.
    """
    with suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write(name[:_MAX_PROCESS_NAME_LENGTH])
