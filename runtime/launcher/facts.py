"""Gathers what planning needs from this machine: its names and devices, and the options' files."""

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


def gather_facts(options: LaunchOptions) -> Facts:
    """Inspect this machine, and read the files that `options` name. Raise `ConfigError`."""
    try:
        cwd = os.getcwd()
    except FileNotFoundError:
        raise ConfigError(
            'the working directory has been removed; enter it again: cd "$PWD"'
        ) from None

    timestamp = datetime.now().strftime("%Y%m%d-%H%M%S")
    files = {path: _read_file(path, options) for path in list_needed_files(options)}
    hostfile_text = files.get(options.hostfile or "", "")
    mentioned_hosts = f"{options.hosts or ''} {hostfile_text}"
    own_names = list_own_names(mentioned_hosts)
    if "SLURMD_NODENAME" in os.environ:  # Slurm's name may not be the hostname, as in a container.
        own_names = (os.environ["SLURMD_NODENAME"], *own_names)
    return Facts(
        job_id=f"{timestamp}-{os.urandom(2).hex()}",
        cwd=cwd,
        python=sys.executable,
        own_names=own_names,
        cpu_count=len(os.sched_getaffinity(0)),
        gpu_count=count_gpus(),
        env=dict(os.environ),
        files=files,
    )


def _read_file(path: str, options: LaunchOptions) -> str:
    """Return the text of a file that an option names. Raise `ConfigError`."""
    try:
        return read_text(path)
    except OSError as error:
        message = f"cannot read {path}: {error.strerror}"
        looks_like_host_list = "," in path or ":" in path
        if path == options.hostfile and looks_like_host_list:
            message += "; hosts themselves go after --hosts"
        raise ConfigError(message) from error
