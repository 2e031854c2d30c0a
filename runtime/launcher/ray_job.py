"""Turn a launch with `--as-ray` into a job of one driver, which adds the actors itself."""

from __future__ import annotations

import os
import pickle
from dataclasses import replace

from runtime.base import ray_path
from runtime.job import JobSpec, Restart, RoleSpec
from runtime.launcher.options import LaunchOptions


def add_ray_job_to_options(options: LaunchOptions) -> LaunchOptions:
    """Return `options` with the job that runs their program once, and keeps all hosts for it."""
    assert options.entry is not None  # `parse_options` refuses a launch without one.
    restart = Restart("never", 0)
    if options.max_restarts:
        restart = Restart("one", options.max_restarts)
    driver = RoleSpec(
        ray_path.DRIVER_ROLE, "simple", options.entry, restart=restart, rank_variables=False
    )
    job = JobSpec(
        name=os.path.basename(options.entry.target.rstrip("/")).removesuffix(".py"),
        roles={driver.name: driver},
        config=pickle.dumps({}),
        global_env={ray_path.JOB_VARIABLE: "1"},
    )
    # Planning takes its roles from `job` only if a job file is named, too.
    return replace(options, job=job, job_file="--as-ray")
