"""What the launcher finds around it: the machine, its names and devices, the files that options name."""

from __future__ import annotations

import os
import sys
from datetime import datetime

from runtime.base.textfile import read_text
from runtime.errors import ConfigError
from runtime.launcher.options import LaunchOptions
from runtime.launcher.prepare import list_needed_files
from runtime.plan.hostinfo import count_gpus, list_own_names
from runtime.plan.plan import Facts
from runtime.processes import spawn


def gather_facts(options: LaunchOptions) -> Facts:
    """What this machine and its environment are."""
    if unfit := spawn.explain_unsupported_system():
        raise ConfigError(unfit)
    try:
        cwd = os.getcwd()
    except FileNotFoundError:
        raise ConfigError(
            'the working directory has been removed; enter it again: cd "$PWD"'
        ) from None
    stamp = datetime.now().strftime("%Y%m%d-%H%M%S")
    files = {path: _read(path, path == options.hostfile) for path in list_needed_files(options)}
    named = " ".join((options.hosts or "", files.get(options.hostfile or "", "")))
    return Facts(
        job_id=f"{stamp}-{os.urandom(2).hex()}",
        cwd=cwd,
        python=sys.executable,
        own_names=list_own_names(named),
        cpu_count=len(os.sched_getaffinity(0)),
        gpu_count=count_gpus(),
        env=dict(os.environ),
        files=files,
    )


def _read(path: str, of_hosts: bool) -> str:
    try:
        return read_text(path)
    except OSError as error:
        hint = "; hosts themselves go after --hosts" if of_hosts and {",", ":"} & set(path) else ""
        raise ConfigError(f"cannot read {path}: {error.strerror}{hint}") from error
