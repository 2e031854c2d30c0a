"""Run `healthy_job.py`, and show what the screen says: `python -m tests.hangs.healthy`.

By default it takes 30 minutes, with the learned hang limit. The exit code is 1 on a false alarm.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.job import ROOT
from tests.support.programs import SHARE_TORCH

_DEFAULT_LIMIT_S = 60

_JOB_FILE = """
name = "healthy"
global_env = {{ OMP_NUM_THREADS = "1" }}
config = {{ limit_s = {limit_s}, pauses = {pauses}, is_limit_learned = {is_limit_learned} }}

[roles.trainer]
entry = "tests.hangs.healthy_job:train"
kind = "elastic"
total = 3

[roles.server]
entry = "tests.hangs.healthy_job:IdleServer"
driver = false
"""


def run_healthy_job(folder, pauses, limit_s=None):
    """Run the job in `folder`, and return its screen. Without `limit_s`, the limit is learned."""
    job_file = _JOB_FILE.format(
        limit_s=limit_s or _DEFAULT_LIMIT_S,
        pauses=pauses,
        is_limit_learned=json.dumps(limit_s is None),
    )
    (folder / "job.toml").write_text(job_file)
    command = [sys.executable, "-m", "runtime.launch", "--job", "job.toml", "--log-dir", "logs"]
    command += SHARE_TORCH
    if limit_s is not None:
        command += ["--hang-timeout", str(limit_s)]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=folder, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def has_alarm(screen):
    """Return whether the screen has a verdict's box, or calls a rank slow."""
    return "══" in screen or "came last" in screen


def main():
    with tempfile.TemporaryDirectory() as folder:
        screen = run_healthy_job(Path(folder), pauses=8)
    print(screen)
    return int(has_alarm(screen))


if __name__ == "__main__":
    sys.exit(main())
