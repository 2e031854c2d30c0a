"""Launch a job of trainers and engines on test hosts, each of which has one of the two roles."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from bench import common
from tests.support.hosts import LONG_HEARTBEAT_TIMEOUT_S, Hosts

_LIMIT_S = 900
_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    # With dozens of workers on each core, a healthy agent may be silent for a long time.
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": str(1000 * LONG_HEARTBEAT_TIMEOUT_S),
}


def run_job(
    hosts: Hosts, folder: Path, job_file: str, roles: list[tuple[str, int]], env: Mapping[str, str]
) -> None:
    """Run a job in `folder`, and raise if it fails. `roles` has each host's role and slots."""
    host_lines = [
        f"host{number} slots={slots} role={role}\n"
        for number, (role, slots) in enumerate(roles, start=1)
    ]
    (folder / "hosts.txt").write_text("".join(host_lines))
    (folder / "job.toml").write_text(job_file)
    options = ["--job=job.toml", "--hostfile=hosts.txt", "--log-dir=logs"]
    command = [sys.executable, "-m", "runtime.launch", *options]

    other_pids = hosts.list_all_pids()
    with open(folder / "output", "wb") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        launcher = hosts.popen("host1", *command, cwd=folder, env=_ENVIRONMENT | env, **streams)
    try:
        common.wait_for_exit(launcher, folder, _LIMIT_S)
    except BaseException:
        # What is left of this job would disturb the next run.
        hosts.kill_all(besides=other_pids)
        launcher.wait()
        raise
