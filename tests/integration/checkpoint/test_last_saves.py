"""A last save that is slow or lost, where `test_endings.py` has no case for the way of ending."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from runtime import CheckpointManager
from tests.support.job import ROOT
from tests.support.slowness import SlowDisk
from tests.support.terminal import Terminal

TRAINER = """
import os, sys, runtime

class Trainer:
    @runtime.rpc
    def save(self, fails):
        checkpoints = runtime.CheckpointManager("c")
        if fails:
            checkpoints.save({"step": 1}, 1).committed.result()
            os.rename("c", "moved")
            open("c", "w").close()
        checkpoints.save({"weights": bytes(8 << 20)}, 7)
"""
GROUP = """
if __name__ == "__main__":
    cluster = runtime.VirtualCluster([1], launch_options={"preload": "none"})
    group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Trainer))
    group.run_all_workers_single_data("save", fails=sys.argv[1] == "fails")
    has_ended_well = group.shutdown(timeout=4 if sys.argv[1] == "slow" else 60)
    print("shutdown:", has_ended_well, os.path.exists("c/checkpoint-7.manifest.json"))
    cluster.shutdown()
"""
EXITING_BLOCK = """
if __name__ == "__main__":
    job = runtime.JobBuilder().role("trainer").run(Trainer).build()
    with runtime.start(job, preload="none") as run:
        run.group("trainer").call("save", True).result()
        sys.exit(0)
"""
SWEEP = """
import os, sys, runtime

class Trial:
    def train(self):
        import torch
        diverged = {"weights": torch.full([4], torch.nan)}
        runtime.CheckpointManager("held").save(diverged, 1, durable=False)
        if os.environ["RANK"] == "0":
            raise MemoryError("the evaluation has failed")
        runtime.CheckpointManager("durable").save({"step": 1}, 1)

if __name__ == "__main__":
    cluster = runtime.VirtualCluster([2], launch_options={"preload": "none"})
    group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Trial))
    try:
        group.run_all_workers_single_data("train")
    except runtime.WorkerFailureError:
        if sys.argv[1] == "shutdown":
            print("shutdown:", group.shutdown())
"""


@pytest.fixture
def disk(tmp_path):
    return SlowDisk(tmp_path / "speed")


@pytest.fixture
def slow_disk_env(disk):
    folders = os.pathsep.join([str(SlowDisk.SITE_FOLDER), str(ROOT)])
    return {"PYTHONPATH": folders, SlowDisk.SPEED_FILE_VARIABLE: str(disk.speed_file)}


def test_the_shutdown_of_a_group_waits_for_a_save_that_outlasts_its_workers(
    write, shell, disk, slow_disk_env
):
    write("t.py", TRAINER + dedent(GROUP))
    disk.limit_speed(1e6)
    variables = " ".join(f"{name}={value}" for name, value in slow_disk_env.items())
    output = shell(f"{variables} python t.py slow 2>&1")
    assert "shutdown: True True" in output
    assert "did not end in time" not in output


@pytest.mark.parametrize("program", [GROUP, EXITING_BLOCK], ids=["group", "sys.exit(0)"])
def test_a_program_does_not_exit_with_0_after_a_failed_last_save(write, shell, program):
    write("t.py", TRAINER + program)
    output = shell("python t.py fails 2>&1 || echo the program has failed")
    assert "step 7 could not be written" in output
    assert "WorkerFailureError" in output
    assert "the program has failed" in output


@pytest.mark.parametrize("ending", ["shutdown", "exit"])
def test_a_failed_trial_does_not_fail_the_program_that_has_handled_it(write, shell, ending):
    write("t.py", SWEEP)
    output = shell(f"python t.py {ending} 2>&1 || echo the program has failed")
    assert ("shutdown: False" in output) == (ending == "shutdown")
    assert "has become NaN" in output
    assert "the program has failed" not in output


def test_stop_by_force_names_the_step_that_it_gives_up(
    write, launch, disk, slow_disk_env, tmp_path
):
    program = """
    Trainer().save(fails=False)
    print("saved", flush=True)
    """
    write("t.py", TRAINER + dedent(program))
    disk.hang()
    job = launch("--name=forced", "t.py", env=slow_disk_env)
    job.wait_for_text("saved")
    # On a busy machine, the command would kill an agent that is only slow.
    stop = """
    from runtime import cli
    from runtime.launcher.admin import job_client
    job_client.compute_stop_timeout = lambda job, force: 100
    raise SystemExit(cli.main(["stop", "--force", "forced"]))
    """
    subprocess.run([sys.executable, "-c", dedent(stop)], env=Terminal(job).env, check=True)
    assert job.wait() == 143, job.describe()
    assert "the job has ended before step 7 was written" in job.err, job.describe()
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == []
