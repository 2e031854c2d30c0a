"""Turn a launch with `--as-ray` into a job of one driver, which adds the actors itself.

The job has no other role, so all hosts stay free for actors.
"""

from __future__ import annotations

import os
import pickle
import re
from dataclasses import replace

from runtime.base import ray_path
from runtime.job import Entry, JobSpec, Restart, RoleSpec
from runtime.launcher.command_line.options import LaunchOptions

_SCRIPT_PATH = re.compile(r"(\S*/)?(?P<name>\w[\w.-]*)\.(py|sh)", re.ASCII)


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
        name=_choose_name(options.entry),
        roles={driver.name: driver},
        config=pickle.dumps({}),
        global_env={ray_path.JOB_VARIABLE: "1"},
    )
    return replace(options, job=job)


def _choose_name(entry: Entry) -> str:
    """Return the name of the script, also if a program such as bash or uv starts it."""
    if entry.form == "program":
        for word in (entry.target, *entry.args):
            script = _SCRIPT_PATH.fullmatch(word)
            if script:
                return script["name"]
    return os.path.basename(entry.target.rstrip("/")).removesuffix(".py")
