"""Build the ssh or srun command that runs another command on a host."""

from __future__ import annotations

import os

from runtime.launcher import slurm
from runtime.launcher.connections import ssh
from runtime.launcher.connections.ssh import DialSettings
from runtime.plan.plan import Host
from runtime.status.records import JobHost, RemoteShell

_ADMIN_CONNECT_TIMEOUT_S = 4.0
"""How long ssh tries to connect, or srun to get its step, for later commands such as `status`."""


def build_remote_argv(
    host: Host, settings: DialSettings, command: str, connect_s: float
) -> list[str]:
    """Return the ssh or srun command that runs the shell command `command` on `host`."""
    if settings.carrier == "srun":
        gpu_options = settings.srun_gpu_options.get(host.name)
        return slurm.build_srun_argv(host, command, os.environ, connect_s, gpu_options)
    return ssh.build_ssh_argv(host, settings, command, connect_s)


def build_remote_shell(host: Host, settings: DialSettings) -> RemoteShell:
    """Return the ssh or srun command with which `status`, `logs` and `stop` later reach `host`.

    It works from any folder and machine.
    """
    *argv, _ = build_remote_argv(host, settings, "", _ADMIN_CONNECT_TIMEOUT_S)
    if settings.carrier == "srun":
        # Later commands may run outside the allocation, so they must name it.
        slurm_id = os.environ.get("SLURM_JOB_ID", "")
        argv.insert(argv.index("srun") + 1, f"--jobid={slurm_id}")
    # Run the command in the launch's working directory, since ssh's options may contain paths that
    # are relative to it.
    in_workdir = ("sh", "-c", 'cd "$0"; exec "$@"', settings.workdir)
    return RemoteShell(host.python or settings.python, (*in_workdir, *argv))


def derive_remote_shell(known_host: JobHost, machine: str) -> RemoteShell | None:
    """Return an ssh command for `machine` that reuses the ssh options of `known_host`.

    Return None if `known_host` is not reached through ssh.
    """
    shell = known_host.way
    # Recognize an ssh command by its end, which is "--" and the host's name. An srun command ends
    # differently.
    if shell is None or shell.words[-2] != "--":
        return None
    return shell._replace(words=(*shell.words[:-1], machine))
