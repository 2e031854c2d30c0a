"""What `status` shows of real workers, with a stand-in for `nvidia-smi`, and a memory limit."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time

import pytest

from tests.support.job import ROOT
from tests.support.nvidia_smi import NVIDIA_SMI

pytestmark = pytest.mark.timeout(300)

GPUS = """0, GPU-aa11, 97, 40960, 81920, NVIDIA H100 80GB HBM3
1, GPU-bb22, [N/A], [Insufficient Permissions], 81920, NVIDIA H100 80GB HBM3
Unable to determine the device handle for GPU2: 0000:3B:00.0: Unknown Error
"""

JOB = """
[roles.trainer]
entry = "roles:train"
env = { CUDA_VISIBLE_DEVICES = "0" }
[roles.reward]
entry = "roles:Reward"
driver = false
"""
ROLES = """
import pathlib, subprocess, time
import runtime

class Reward:
    @runtime.rpc
    def score(self):
        with runtime.current_worker().phase("grading\\x1b[2J"):
            time.sleep(600)

def train():
    engine = subprocess.Popen(["sleep", "600"])
    pathlib.Path("engine.new").write_text(str(engine.pid))
    pathlib.Path("engine.new").rename("engine")
    runtime.current_worker().report(step=7)
    runtime.RoleGroup("reward").call_rank0("score").result()
"""


def run_status(job, *options):
    env = os.environ | {"HOME": str(job.home), "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "runtime", "status", *options]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=True).stdout


def wait_for_workers(job, condition):
    """Return the job's status once `condition(trainer, reward)` holds."""
    statuses = []

    def holds():
        time.sleep(1)  # Each look starts a process.
        statuses[:] = [json.loads(run_status(job, "--json"))]
        roles = statuses[0]["roles"]
        return condition(roles["trainer"][0], roles["reward"][0])

    job.wait_until(holds, "the status is as expected", timeout=90)
    return statuses[0]


def test_a_status_shows_waits_and_usage_whatever_nvidia_smi_and_the_workers_do(
    launch, write, tmp_path
):
    write("nvidia-smi", NVIDIA_SMI).chmod(0o755)
    write("gpu", GPUS)
    write("compute-apps", "")
    write("roles.py", ROLES)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    job = launch("--shutdown-timeout", "1", "--job", write("job.toml", JOB), env={"PATH": path})
    job.wait_for_files("engine")

    engine_pid = (tmp_path / "engine").read_text()
    write("compute-apps", f"{engine_pid}, GPU-aa11, 2048\n")
    status = wait_for_workers(
        job, lambda trainer, _: trainer["waits_on"] and trainer["gpu_memory_bytes"]
    )
    (trainer,), (reward,) = status["roles"]["trainer"], status["roles"]["reward"]
    assert "score()" in trainer["waits_for"]
    assert trainer["waits_on"] == ["reward-0"]
    assert min(trainer["stuck_s"], trainer["step_age_s"], trainer["wait_s"]) > 0
    assert trainer["memory_bytes"] > 2**20
    assert (trainer["gpus"], trainer["gpu_percent"], trainer["gpu_memory_bytes"]) == (
        [0],
        97,
        2**31,
    )
    assert (reward["gpus"], reward["phase"]) == ([], "grading\x1b[2J")
    assert status["hosts"][0]["gpus"][1] == {
        "number": 1,
        "percent": None,
        "used_bytes": None,
        "total_bytes": 80 * 2**30,
    }
    screen = run_status(job)
    assert "97 %, 2.0 GiB" in screen
    assert "grading\\x1b[2J" in screen

    # In a container the pids are the host's, and one of them may happen to be a worker's.
    write("compute-apps", f"{reward['pid']}, GPU-aa11, 2048\n{2**22 + 1}, GPU-bb22, [N/A]\n")
    wait_for_workers(
        job,
        lambda trainer, reward: (
            (trainer["gpus"], trainer["gpu_memory_bytes"], reward["gpus"]) == ([0], None, [])
        ),
    )

    write("hang", "")
    os.kill(reward["pid"], signal.SIGSTOP)
    status = wait_for_workers(job, lambda *_: list(tmp_path.glob("hanging.*")))
    assert status["hosts"][0]["problem"] == ""
    wait_for_workers(job, lambda trainer, _: trainer["waits_on"] == ["reward-0"])
    os.kill(reward["pid"], signal.SIGCONT)
    job.signal(signal.SIGTERM)
    job.wait()
    job.assert_nothing_left()


def test_a_worker_above_its_memory_limit_is_killed(launch, write):
    script = write("leak.py", "import time\nleak = b'x' * (200 << 20)\ntime.sleep(600)")
    job = launch("--memory-limit", "100MB", script)
    assert job.wait() == 137
    assert "above its memory_limit of 100 MiB" in job.err
