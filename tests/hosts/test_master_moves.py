"""The master's host loses power or its cable.

RUNTIME_TEST_MOMENTS=n tries n more seeded moments.
"""

import json
import os
import random
import re
import shutil
import time

import pytest

from tests.support.hosts import make_heartbeat_env
from tests.support.hosts_job import HostsJob
from tests.support.job import ROOT

LOSS_AFTER_S = 6
"""The heartbeat timeout of the tests that wait for a loss."""
WORKER = """
import os, pathlib, runtime
from runtime import kv

me, checkpoints = runtime.current_worker().actor_info, runtime.CheckpointManager("c", keep_last_n=2)
state = checkpoints.restore() if checkpoints.list_checkpoints_sync() else {"step": 0}
while not state.get("last"):
    for _ in range(10):
        with runtime.lock("counter") as fence:
            n, version, _ = kv.get_entry("n")
            kv.put("n", (n or 0) + 1, if_version=version)
            os.mkdir(f"acked/n{n}"), os.mkdir(f"acked/fence{fence}")  # each only once
        runtime.barrier("counted")
    if me.rank == 0:
        kv.put("last", os.path.exists("enough"))
        if os.path.exists("fail"):
            os.remove("fail"), os._exit(1)
    runtime.barrier("decided")
    state = {"step": state["step"] + 1, "last": kv.get("last")}
    checkpoints.save(state, state["step"]).committed.result()
    assert runtime.latest_checkpoint().step == state["step"]
    pathlib.Path(f"{me.world_size} ranks, master {runtime.master().host}").write_text(
        str(me.restart_count)
    )
"""


@pytest.fixture
def start(hosts, tmp_path):
    jobs = []
    (tmp_path / "t.py").write_text(WORKER)
    (tmp_path / "acked").mkdir()

    def start(line, on="host5"):
        jobs.append(
            HostsJob(
                hosts,
                *line.split(),
                "--connect-timeout=30",
                "t.py",
                cwd=tmp_path,
                launcher=on,
            )
        )
        return jobs[-1]

    yield start
    for job in jobs:
        job.close()


def runs(job, ranks, master="*"):
    """Waits for a step of so many ranks; gives the master's host."""
    for old in job.cwd.glob("* ranks, *"):
        old.unlink()
    until = time.monotonic() + 90
    while not (found := list(job.cwd.glob(f"{ranks} ranks, master {master}"))):
        assert time.monotonic() < until, job.describe()
        time.sleep(0.02)
    return found[0].name.split()[-1]


@pytest.mark.parametrize("seed", range(1 + int(os.environ.get("RUNTIME_TEST_MOMENTS", "0"))))
def test_a_detached_job_outlives_two_masters(hosts, start, tmp_path, seed):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    job, dice = (
        start(f"--hosts host[1-4] --nnodes 2:4 --max-restarts 2 --detach --name moves{seed}"),
        random.Random(seed),
    )
    assert job.wait() == 0
    for ranks in (4, 3):
        master = runs(job, ranks)
        if dice.random() < 0.4:
            (tmp_path / "fail").touch()  # in a restart
        time.sleep(dice.random())
        hosts.kill(master)
    master = runs(job, 2)

    def command(*words):
        return hosts.python(
            "host5",
            "-m",
            "runtime",
            *words,
            f"moves{seed}",
            env={"HOME": str(tmp_path)},
            timeout=90,
        ).stdout

    status = json.loads(command("status", "--json"))
    assert [host["host"] for host in status["hosts"] if host["master"]] == [master]
    assert master in [host["host"] for host in status["hosts"] if host["voter"]]
    assert "nothing of it is left" in command("stop")
    assert "stopped by" in command("status")
    assert not [
        log
        for log in tmp_path.rglob("stderr*")
        if re.search("FileExists|VersionConflict|Assertion", log.read_text())
    ]


def test_a_master_that_was_cut_off_comes_back_and_no_worker_restarts(hosts, start, tmp_path):
    job = start("--hosts host1,host2 --witness host3")
    runs(job, 2)
    for other in ("host2", "host3"):
        hosts.cut("host1", other)
    job.wait_until(lambda: "the master is on" in job.err, "an election", 60)
    hosts.heal()
    runs(job, 2, "host[23]")
    (tmp_path / "enough").touch()
    assert job.wait() == 0, job.describe()
    assert {mark.read_text() for mark in tmp_path.glob("* ranks, *")} == {"0"}
    job.assert_nothing_left()


CLUSTER = """
import os, pathlib, time, runtime
from pytest import raises

class Device:
    @runtime.rpc
    def where(self):
        return os.environ["RUNTIME_HOST"], os.environ["CUDA_VISIBLE_DEVICES"]

if os.environ["RANK"] == "2":
    cluster = runtime.VirtualCluster([2, 1], name="mine")
    cluster.get_placement_groups()
    gpu = {"accelerator": 1}
    apart = runtime.reserve([gpu, gpu], strategy="strict_spread")
    waiting = runtime.add_temporary_role(
        runtime.JobBuilder().role("waiting").run(Device).total(2),
        alias="w", needs=gpu, reservation=apart.key,
    )
    places_later = [worker.call("where") for worker in waiting.workers]
    pathlib.Path("reserved").touch()
    while not os.path.exists("moved"):
        time.sleep(0.05)
    assert runtime.master().host != "host1"
    judge = runtime.add_roles(
        runtime.JobBuilder().role("judge").run(Device).resource(accelerator=1)
    )
    assert judge.call("where").result() == [("host2", "1")]
    raises(
        runtime.ResourceInsufficientError, runtime.VirtualCluster([1]).get_placement_groups
    ).match("mine holds 3")
    places = runtime.WorkerGroup(cluster, Device).run_all_workers_single_data("where")
    assert places == [("host1", "0"), ("host1", "1"), ("host2", "0")]

    assert runtime.find_role("w").state == "pending"
    cluster.shutdown()
    assert [place.result() for place in places_later] == [("host1", "0"), ("host2", "0")]
"""


def test_reservations_survive_a_move_of_the_master(hosts, start, tmp_path):
    (tmp_path / "t.py").write_text(CLUSTER)
    job = start("--hosts host1:2,host2:2 --witness host3")
    job.wait_until((tmp_path / "reserved").exists, "the reservation", 90)
    for other in ("host2", "host3"):
        hosts.cut("host1", other)
    job.wait_until(lambda: "the master is on" in job.err, "an election", 60)
    hosts.heal()
    (tmp_path / "moved").touch()
    assert job.wait() == 0, job.describe()


def test_two_voters_at_once_end_the_job(hosts, start):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    job = start("--hosts host[1-3] --nnodes 1:3")
    runs(job, 3)
    hosts.freeze("host1")
    for host in ("host2", "host1"):
        hosts.kill(host)
    assert job.wait() == 69
    assert "QuorumLost" in job.box
    job.assert_nothing_left()


def test_a_new_master_names_the_rank_that_hangs_in_the_log_of_a_detached_job(
    hosts, start, tmp_path
):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    shutil.copy(ROOT / "tests/support/hang_program.py", tmp_path / "t.py")
    options = "--hosts host1,host2,host3 --nnodes 2:3 --max-restarts 1 --hang-timeout 2"
    job = start(f"{options} --detach --name hangs")
    assert job.wait() == 0

    def wait_for_verdict(text):
        until = time.monotonic() + 90
        while not any(text in log.read_text() for log in tmp_path.rglob("agent_*.log")):
            assert time.monotonic() < until, job.describe()
            time.sleep(0.1)

    wait_for_verdict("waited for  default-2 on host3")
    hosts.kill("host1")
    wait_for_verdict("waited for  default-1 on host3")
    hosts.python("host5", "-m", "runtime", "stop", "hangs", env={"HOME": str(tmp_path)}, timeout=90)
