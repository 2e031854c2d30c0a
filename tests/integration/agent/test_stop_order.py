"""A stop asks drivers first, then the roles that serve them, and says what was saved."""

import os
import signal
import subprocess
import sys
import time

import pytest

PROGRAM = """
import os, pathlib, time
import runtime
from runtime import DataQueue, RoleGroup, VirtualCluster, WorkerGroup, current_worker, rpc

class Rollout:
    @rpc
    def generate(self):
        return "text"

    def teardown(self):
        print("rollout ends, saved:", pathlib.Path("saved").exists())

class Reward:
    @rpc
    def score(self):
        return 1

    def run(self):
        time.sleep(1000)

class Critic:
    def value(self):
        return 2

def produce():
    queue = DataQueue("samples", is_master=True)
    queue.put("last")
    stop = current_worker().stop_event
    pathlib.Path("producer.pid").write_text(str(os.getpid()))
    pathlib.Path("producing").touch()
    stop.wait()

def train():
    critic = WorkerGroup(VirtualCluster([1]), Critic)
    samples = DataQueue("samples")

    def step():
        assert RoleGroup("rollout").call("generate").result() == ["text"]
        assert RoleGroup("reward").call("score").result() == [1]
        assert critic.run_all_workers_single_data("value") == [2]

    step()
    stop = current_worker().stop_event
    pathlib.Path("training").touch()
    stop.wait()
    time.sleep(1.5)  # By now a role that does not stay has gone.
    step()
    assert samples.get(1) == ["last"]
    runtime.CheckpointManager("ckpt").save({"weights": 1}, step=7)
    pathlib.Path("saved").touch()
"""
JOB = """
name = "rl"
[roles.trainer]
entry = "rl:train"
[roles.producer]
entry = "rl:produce"
[roles.rollout]
entry = "rl:Rollout"
[roles.reward]
entry = "rl:Reward"
driver = false
"""


@pytest.mark.parametrize("signalled", ["launcher", "all, by Slurm", "by the command"])
def test_a_trainer_finishes_its_step_with_all_that_serve_it(write, launch, tmp_path, signalled):
    write("rl.py", PROGRAM)
    env = {"SLURM_JOB_ID": "7"} if signalled == "all, by Slurm" else {}
    job = launch("--job", write("job.toml", JOB), "--shutdown-timeout", "60", env=env)
    job.wait_for_files("training", "producing", timeout=90)
    if signalled == "launcher":
        job.signal(signal.SIGTERM)
    elif signalled == "by the command":
        stop = [sys.executable, "-m", "runtime", "stop", "rl"]
        told = subprocess.check_output(stop, env=os.environ | {"HOME": str(job.home)}, text=True)
        assert "checkpoint trainer committed step 7 in" in told
    else:
        # The worst order: the queue's owner gets its signal before the launcher and the agent.
        producer = int((tmp_path / "producer.pid").read_text())
        others = [process.pid for process in job.processes() if process.pid != producer]
        os.kill(producer, signal.SIGTERM)
        time.sleep(0.05)
        for pid in others:
            os.kill(pid, signal.SIGTERM)
    assert job.wait(90) == 143, job.describe()
    assert "rollout ends, saved: True" in job.out, job.describe()
    assert "checkpoint trainer committed step 7 in" in job.err, job.describe()
    assert "Traceback" not in job.err
    job.assert_nothing_left()


FAILING_SAVE = """
import asyncio, pathlib, shutil, time
from runtime import CheckpointManager

class Buffer:
    def run(self):
        manager = CheckpointManager("folder/ckpt")
        shutil.rmtree("folder", ignore_errors=True)
        pathlib.Path("folder").touch()
        asyncio.run(manager.save_async(b"state", step=3))
        pathlib.Path("begun").touch()
        time.sleep(1000)

def train():
    while not pathlib.Path("over").exists():
        time.sleep(0.05)
"""
FAILING_JOB = """
[roles.trainer]
entry = "rl:train"
[roles.buffer]
entry = "rl:Buffer"
driver = false
"""


@pytest.mark.parametrize(
    ("end", "code", "words"),
    [
        ("finished", 1, "buffer-0 could not save at the end of the job"),
        ("stopped", 143, "checkpoint buffer loses its checkpoint in"),
    ],
)
def test_a_failed_save_is_told_though_a_stop_ended_the_program(write, launch, end, code, words):
    write("rl.py", FAILING_SAVE)
    job = launch("--job", write("job.toml", FAILING_JOB))
    job.wait_for_files("begun")
    if end == "finished":
        write("over", "")
    else:
        job.signal(signal.SIGTERM)
    assert job.wait() == code, job.describe()
    assert words in job.err, job.describe()


def test_a_finished_job_fails_if_a_service_is_killed_while_it_writes_bytes(write, launch):
    program = """
        import asyncio, os, pathlib, time
        from runtime import CheckpointManager

        def buffer():
            os.fsync = lambda fd: time.sleep(1000)
            asyncio.run(CheckpointManager("ckpt").save_async(b"state", step=3))
            pathlib.Path("begun").touch()
            time.sleep(1000)

        def train():
            while not pathlib.Path("begun").exists():
                time.sleep(0.05)
    """
    write("rl.py", program)
    job_file = write("job.toml", FAILING_JOB.replace("rl:Buffer", "rl:buffer"))
    job = launch("--shutdown-timeout=1", "--job", job_file)
    assert job.wait() == 1, job.describe()
    assert "the job has ended before step 3 was written" in job.err, job.describe()
