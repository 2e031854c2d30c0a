"""A worker that was declared lost has no further effect, and a dead agent is reported at once."""

import json
import os
import signal
import time

import psutil
import pytest

from runtime import CheckpointManager
from tests.support.hosts_job import AGENT, HostsJob

WRITER = r".*runtime\.checkpoint\.writer"

ROLES = """
[roles.rollout]
entry = "roles:Rollout"
driver = false
restart = true

[roles.trainer]
entry = "roles:trainer"
restart = true
"""

LOST_TRAINER = """
import json, pathlib, threading, time
import runtime

class Rollout:
    @runtime.rpc
    def load_weights(self, weights, version):
        with open("versions", "a") as file:
            print(version, file=file)

def wait_for(name):
    while not pathlib.Path(name).exists():
        time.sleep(0.02)

def trainer():
    attempt = runtime.current_worker().actor_info.restart_count
    rollout = runtime.RoleGroup("rollout")
    saves = runtime.CheckpointManager("saves", keep_last_n=1)
    rollout.broadcast({}, version=attempt).result()
    if attempt:
        saves.load_latest_sync()
    saves.save_sync(b"attempt %d" % attempt, 1)
    pathlib.Path(f"saved.{attempt}").touch()
    if attempt == 0:
        wait_for("saved.1")
        go_on_as_if_nothing_had_happened(rollout)
    wait_for("enough")

def go_on_as_if_nothing_had_happened(rollout):
    def manager():
        return runtime.CheckpointManager("saves", keep_last_n=1)

    changes = [
        threading.Thread(target=manager().save_sync, args=(b"late", 1)),
        threading.Thread(target=manager().save_sync, args=(b"late", 2)),
        threading.Thread(target=manager().delete_sync, args=(1,)),
    ]
    for change in changes:
        change.start()
    errors = []
    for attempt in (
        lambda: rollout[0].call("load_weights", {}, 0).result(),
        lambda: runtime.kv.put("k", 0),
    ):
        try:
            attempt()
        except runtime.MisuseError as error:
            errors.append(str(error))
    for change in changes:
        change.join(0.5)
    pathlib.Path("errors.tmp").write_text(json.dumps(errors))
    pathlib.Path("errors.tmp").rename("errors")
"""

LEAVING_TRAINER = """
import os, pathlib, time
import numpy
import runtime

class Rollout:
    @runtime.rpc
    def generate(self):
        pass

def trainer():
    saves = runtime.CheckpointManager("saves", keep_last_n=1)
    saves.save({"weights": numpy.zeros(4)}, 1)
    saves.wait_sync()
    pathlib.Path("saved").touch()
    while not os.path.exists("enough"):
        time.sleep(0.02)
    saves.save({"weights": numpy.ones(4)}, 2, alone=True)
    pathlib.Path("handed over").touch()
    os._exit(0)
"""

RETRYING_TRAINER = """
import os, pathlib, socket, time
import runtime

class Rollout:
    @runtime.rpc
    def where(self):
        return socket.gethostname()

def trainer():
    rollout = runtime.RoleGroup("rollout")[0].options(retry=1, idempotent=True)
    while not os.path.exists("enough"):
        pathlib.Path("on " + rollout.call("where").result()).touch()
        time.sleep(0.02)
"""


@pytest.fixture
def start(hosts, tmp_path):
    """Start a detached job from host5, and return when it runs."""
    jobs = []

    def start(program, roles_of_hosts, heartbeat_timeout_s):
        (tmp_path / "roles.py").write_text(program)
        (tmp_path / "job.toml").write_text(ROLES)
        lines = [f"host{number} role={role}\n" for number, role in enumerate(roles_of_hosts, 1)]
        (tmp_path / "hosts").write_text("".join(lines))
        env = {
            "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
            "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": str(heartbeat_timeout_s * 1000),
        }
        options = ["--detach", "--connect-timeout=30", "--hostfile=hosts", "--job=job.toml"]
        job = HostsJob(hosts, *options, cwd=tmp_path, launcher="host5", env=env)
        jobs.append(job)
        assert job.wait(90) == 0, job.describe()
        return job

    yield start
    for job in jobs:
        job.close()


def wait_until(job, condition, what):
    """Wait for something in a job whose launcher has left."""
    deadline = time.monotonic() + 90
    while not condition():
        logs = [path.read_text() for path in job.logs.rglob("*.log")]
        assert time.monotonic() < deadline, f"waited for {what}: {logs}"
        time.sleep(0.1)


def wait_for_file(job, name):
    wait_until(job, (job.cwd / name).exists, name)


def signal_agent(job, host, number):
    """Signal the agent of a host, and not its guard, which is the agent's parent."""
    pids = job.pids(host, AGENT)
    (agent,) = [pid for pid in pids if psutil.Process(pid).ppid() in pids]
    os.kill(agent, number)


def test_a_lost_trainer_that_runs_on_changes_neither_weights_nor_checkpoints(start, tmp_path):
    job = start(LOST_TRAINER, ["rollout", "trainer", "trainer"], heartbeat_timeout_s=6)
    wait_for_file(job, "saved.0")
    signal_agent(job, "host2", signal.SIGSTOP)  # So nobody ends the trainer there.
    wait_for_file(job, "errors")

    errors = json.loads((tmp_path / "errors").read_text())
    assert ["was declared lost" in error for error in errors] == [True, True]
    signal_agent(job, "host2", signal.SIGCONT)
    wait_until(job, lambda: not job.pids("host2", AGENT), "the end of the lost host")
    assert (tmp_path / "versions").read_text().split() == ["0", "1"]
    saved = {path.name: path.read_bytes() for path in (tmp_path / "saves").glob("*.ckpt")}
    assert saved == {"checkpoint-1.ckpt": b"attempt 1"}
    (tmp_path / "enough").touch()
    job.assert_nothing_left(within=60)


def test_the_lease_lasts_for_a_save_that_outlives_its_trainer_and_the_job(start, tmp_path):
    timeout_s = 6
    job = start(LEAVING_TRAINER, ["rollout", "rollout", "trainer"], timeout_s)
    wait_for_file(job, "saved")
    job.kill("host3", WRITER, signal.SIGSTOP)  # It stays for the next save.
    (tmp_path / "enough").touch()
    wait_for_file(job, "handed over")
    wait_until(job, lambda: not job.pids("host2", AGENT), "the end of the host without a save")
    time.sleep(timeout_s)  # By then, a lease that is not renewed has run out.
    job.kill("host3", WRITER, signal.SIGCONT)

    job.assert_nothing_left(within=60)
    assert CheckpointManager(tmp_path / "saves").restore(step=2)["weights"].tolist() == [1] * 4


def test_killed_agents_are_missed_without_heartbeats_and_retry_finds_the_next_callee(start):
    job = start(RETRYING_TRAINER, ["rollout"] * 3 + ["trainer"], heartbeat_timeout_s=600)
    wait_for_file(job, "on host1")
    signal_agent(job, "host1", signal.SIGKILL)  # It is the master.
    wait_for_file(job, "on host2")

    def has_three_voters():
        env = {"HOME": str(job.cwd)}
        status = job.hosts.python("host5", "-m", "runtime", "status", "--json", env=env, timeout=90)
        voters = [host["host"] for host in json.loads(status.stdout)["hosts"] if host["voter"]]
        return voters == ["host2", "host3", "host4"]

    wait_until(job, has_three_voters, "the next voter")
    signal_agent(job, "host2", signal.SIGKILL)
    wait_for_file(job, "on host3")
    (job.cwd / "enough").touch()
    job.assert_nothing_left(within=60)


def test_the_death_of_a_master_that_is_alone_ends_the_other_host_without_heartbeats(start):
    job = start(RETRYING_TRAINER, ["rollout", "trainer"], heartbeat_timeout_s=600)
    wait_for_file(job, "on host1")
    signal_agent(job, "host1", signal.SIGKILL)
    job.assert_nothing_left(within=60)
