"""Submits the launcher's own command line as a Slurm batch job, for `--launcher slurm`.

The batch job runs the same command again. That launcher is inside an allocation, and starts the
job on its nodes (`slurm.py`).
"""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import PurePath

from runtime.errors import ConfigError
from runtime.launcher.command_line.options import LaunchOptions, append_flag
from runtime.launcher.command_line.overrides import read_job_with_overrides
from runtime.launcher.command_line.quoting import get_launch_command
from runtime.launcher.host_selection import choose_hosts, has_named_hosts
from runtime.plan.plan import Facts


def submit(options: LaunchOptions, argv: Sequence[str], facts: Facts) -> str:
    """Submit the launcher's command line with `sbatch`, and return the text to show to the user.

    Raise `ConfigError` if there is no `sbatch`, or if it refuses the job.
    """
    sbatch_argv = _build_sbatch_argv(options, facts)
    if options.slurm_args:
        # Clear --slurm-args in the batch job's command. sbatch has applied them by then, and the
        # launcher in the batch job would warn that they have no effect.
        argv = append_flag(argv, "--slurm-args=")
    launch_argv = [sys.executable, *get_launch_command(), *argv]
    if options.dry_run and "--dry-run" in launch_argv:
        launch_argv.remove("--dry-run")  # Show the script that a real launch would submit.
    script = f"#!/bin/sh\nexec {shlex.join(launch_argv)}\n"
    if options.dry_run:
        return f"{shlex.join(sbatch_argv)} <<'EOF'\n{script}EOF\n"

    try:
        sbatch = subprocess.run(
            sbatch_argv,
            input=script,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
        )
    except OSError as error:
        raise ConfigError(
            "--launcher slurm: this is no Slurm allocation, and no job can be submitted from here: "
            f"sbatch: {error.strerror}"
        ) from error
    if sbatch.returncode:
        complaint = "\n".join(sbatch.stderr.splitlines())
        raise ConfigError(complaint or f"sbatch: exit {sbatch.returncode}")

    # With --parsable, sbatch prints "12" or "12;cluster".
    slurm_id, _, _ = sbatch.stdout.strip().partition(";")
    return (
        f"runtime: submitted as Slurm job {slurm_id}: `squeue -j {slurm_id}` shows it, "
        f"`scancel {slurm_id}` ends it; its output is in slurm-{slurm_id}.out "
        "unless --slurm-args say otherwise\n"
    )


def _build_sbatch_argv(options: LaunchOptions, facts: Facts) -> list[str]:
    """Return the `sbatch` command. The user's `--slurm-args` come last, so that they win."""
    host_names = []
    if has_named_hosts(options):
        host_names = [host.name for host in choose_hosts(options, facts)]

    name = "runtime"
    node_range = options.nnodes
    tasks_per_node = options.nproc_per_node
    if options.job_file is not None:
        job_text = facts.files[options.job_file]
        job = read_job_with_overrides(job_text, options.job_file, options.overrides)
        name = job.name
        tasks_per_node = job.device_per_node
        node_range = (job.node_num, job.node_num) if job.node_num else None
    elif options.entry is not None:
        name = options.entry.target
        if options.entry.form == "script":
            name = PurePath(name).stem

    default_count = max(1, len(host_names))
    fewest, most = node_range or (default_count, default_count)
    argv = ["sbatch", "--parsable", f"--job-name={options.name or name}"]
    if fewest == most:
        argv.append(f"--nodes={fewest}")
    else:
        argv.append(f"--nodes={fewest}-{most}")
    if isinstance(tasks_per_node, int):
        argv.append(f"--ntasks-per-node={tasks_per_node}")
    if options.total is not None:
        argv.append(f"--ntasks={options.total}")
    if host_names:
        argv.append(f"--nodelist={','.join(host_names)}")
    return [*argv, *options.slurm_args]
