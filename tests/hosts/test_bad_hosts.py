"""Hosts on which a rank keeps failing or cannot start, and nodes that are all stopped at once."""

import signal

import pytest

from tests.support.hosts_job import LAUNCHER, HostsJob

PICKY = """
import os, signal, socket, runtime
host = socket.gethostname()
if host == "host2":
    os.kill(os.getpid(), signal.SIGKILL)
if host == "host3":
    import library_that_is_not_mounted
runtime.barrier("all")
print("done on", host)
"""
TRAINING = """
import pathlib, socket, time
from runtime import RoleGroup, current_worker, rpc

class Rollout:
    @rpc
    def generate(self):
        return socket.gethostname()

def train():
    RoleGroup("rollout").call("generate").result()
    stop = current_worker().stop_event
    print("training", flush=True)
    stop.wait()
    time.sleep(2)  # By now a role that does not stay has gone.
    print("served by", *sorted(RoleGroup("rollout").call("generate").result()))
"""
ROLES = """
[roles.trainer]
entry = "rl:train"
[roles.rollout]
entry = "rl:Rollout"
total = 2
driver = false
"""


@pytest.fixture
def start(hosts):
    jobs = []

    def start(line, cwd, **more):
        cwd.mkdir(exist_ok=True)
        jobs.append(HostsJob(hosts, *line.split(), cwd=cwd, **more))
        return jobs[-1]

    yield start
    for job in jobs:
        job.close()


def test_a_rank_leaves_a_failing_host_and_an_unfit_spare_is_dropped(start, tmp_path):
    (tmp_path / "t.py").write_text(PICKY)
    job = start("--hosts host[1-4]:1 --spares 2 --max-restarts 2 t.py", tmp_path)
    assert job.wait(150) == 0, job.describe()
    assert "default-1 has failed 2 times on host2: moving default-1 to host3" in job.err
    assert "host host3 is dropped: unfit for default: ModuleNotFoundError" in job.err
    assert "done on host4" in job.out
    job.assert_nothing_left()


def test_nodes_that_all_get_sigterm_stop_in_order(start, tmp_path):
    (tmp_path / "rl.py").write_text(TRAINING)
    (tmp_path / "job.toml").write_text(ROLES)
    line = f"--job {tmp_path}/job.toml --nnodes 2 --rdzv-endpoint host1:29400"
    env = {"RUNTIME_JOB_KEY": "k"}
    first = start(line, tmp_path, env=env)
    (tmp_path / "second").mkdir()
    (tmp_path / "second" / "rl.py").write_text(TRAINING)
    second = start(line, tmp_path / "second", launcher="host2", env=env)
    first.wait_until(lambda: "training" in first.out + second.out, "the trainer", 120)
    first.kill("host1", LAUNCHER, signal.SIGTERM)
    second.kill("host2", LAUNCHER, signal.SIGTERM)
    assert (first.wait(90), second.wait(90)) == (143, 143), first.describe() + second.describe()
    assert "served by host1 host2" in first.out + second.out, first.describe()
