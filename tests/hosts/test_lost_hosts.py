"""Hosts lose power, and the job goes on: on fewer, on a spare, on one that joins. Nodes that are
started by hand.

Among the long tests, RUNTIME_TEST_MOMENTS=n cuts the power at n seeded moments of a job's start and
work.
"""

import json
import os
import random
import re
import signal
import sys
import time

import pytest

from tests.support.hosts import make_heartbeat_env
from tests.support.hosts_job import LAUNCHER, HostsJob
from tests.support.job import ROOT

LOSS_AFTER_S = 4
"""The heartbeat timeout of the tests that wait for a loss."""
COUNTS = """
import os, sys, time, runtime
runtime.barrier("all")
print("attempt {RUNTIME_INCARNATION}: {RANK} of {WORLD_SIZE}".format_map(os.environ), *sys.argv[1:])
assert "RUNTIME_JOB_KEY" not in os.environ
while not os.path.exists(os.path.dirname(__file__) + "/enough"):
    time.sleep(0.02)
"""


@pytest.fixture
def start(hosts, tmp_path):
    """Run a launcher on a host; each but the first has a folder of its own."""
    jobs = []
    (tmp_path / "t.py").write_text(COUNTS)

    def start(line, on="host1", **env):
        (cwd := tmp_path / str(len(jobs) or "")).mkdir(exist_ok=True)
        words = line.replace("t.py", str(tmp_path / "t.py")).split()
        env = {"RUNTIME_JOB_KEY": "k", **env}  # That folder is its home, too.
        jobs.append(HostsJob(hosts, *words, cwd=cwd, launcher=on, env=env))
        return jobs[-1]

    yield start
    for job in jobs:
        job.close()


def says(job, pattern):
    job.wait_until(lambda: re.search(pattern, job.out + job.err), pattern, 120)


def finish(first, *others):
    (first.cwd / "enough").touch()
    for job in (first, *others):
        assert job.wait() == 0, job.describe()


def survivor(start, tmp_path, spares):
    from tests.support.survivor import JOB

    (tmp_path / "job.toml").write_text(JOB)
    return start(
        f"--hosts host[1-{3 + spares}] --spares {spares} --connect-timeout 15 --job job.toml"
    )


@pytest.mark.parametrize("spares", [0, 1])
def test_a_queue_a_barrier_and_a_broadcast_outlive_a_host(hosts, start, tmp_path, spares):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    job = survivor(start, tmp_path, spares)
    says(job, "step 3 of 3")
    # Steps are printed on the launcher's host. They can overtake the first lines of the others,
    # which a host that loses its power takes with it.
    job.wait_until(lambda: job.out.count("] up") == 9, "all nine workers to be seen", 120)
    hosts.kill("host2")  # it has the queue
    says(job, "host host2 is lost")
    says(job, f"step 5 of {2 + spares} in attempt 1")
    finish(job)
    starts = re.findall(r"\[(\w+ \d) (host\d)\] up", job.out)
    assert sorted(who for who, _ in starts[9:]) == sorted(
        w for w, host in starts if host == "host2"
    )
    assert ({host for _, host in starts[9:]} == {"host4"}) == bool(spares)
    job.assert_nothing_left()


def test_a_spare_has_imported_the_preloads_before_it_is_needed(hosts, start, tmp_path):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    (tmp_path / "heavy.py").write_text(
        "import socket\n"
        f"with open('{tmp_path}/imports', 'a') as file:\n"
        "    print(socket.gethostname(), file=file)\n"
    )
    imports = tmp_path / "imports"
    job = start("--hosts host[1-3] --spares 1 --nproc-per-node 2 --preload heavy t.py")
    says(job, "attempt 0: 3 of 4")
    job.wait_until(lambda: "host3" in imports.read_text(), "the spare's import", 120)
    hosts.kill("host2")
    says(job, "attempt 1: 3 of 4")
    finish(job)
    assert sorted(imports.read_text().split()) == ["host1", "host2", "host3"]


@pytest.mark.parametrize("seed", range(1 + int(os.environ.get("RUNTIME_TEST_MOMENTS", "0"))))
def test_the_power_may_fail_at_any_moment(hosts, start, tmp_path, seed):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    draw = random.Random(seed + 1)
    after, spares, host = (
        12 * draw.random() ** 1.5,
        draw.randint(0, 1),
        draw.choice(["host2", "host3"]),
    )
    job = survivor(start, tmp_path, spares)
    time.sleep(after)
    hosts.kill(host)
    says(job, f"host {host} is lost")
    before = job.out.count("] step")
    job.wait_until(lambda: job.out.count("] step") > before + 5, "it trains", 120)
    finish(job)
    assert re.findall(r"step \d+ of (\d)", job.out)[-1] == str(2 + spares)
    job.assert_nothing_left()


def test_a_host_joins_a_detached_job_and_commands_know_it(hosts, start, tmp_path):
    hosts.env = make_heartbeat_env(LOSS_AFTER_S)
    job = start("--hosts host1:1,host2:1 --join-timeout 100 --detach --name j t.py")
    assert job.wait() == 0, job.describe()
    env = {"HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}

    def shows(command, text):
        deadline = time.monotonic() + 120
        while text not in (out := hosts.python("host1", "-m", "runtime", command, env=env).stdout):
            assert time.monotonic() < deadline, out
            time.sleep(3)
        return out

    shows("logs", "1 of 2")
    hosts.kill("host2")
    with hosts.popen("host3", sys.executable, "-m", "runtime", "join", "j", env=env) as new:
        try:
            assert "[default 1 host2] attempt 0" in shows(
                "logs", "[default 1 host3] attempt 1: 1 of 2"
            )
            shows("status", "lost: host unreachable")
            shows("stop", "nothing of it is left on host1, host3")
            assert new.wait(30) == 143
        finally:
            new.kill()


def test_nodes_by_hand_come_and_go_and_need_the_key(start):
    env = {
        "PET_NNODES": "2:3",
        "PET_RDZV_ENDPOINT": "host1",
        "PET_RDZV_CONF": "last_call_timeout=0",
        "RUNTIME_JOB_KEY": "k",
    }
    second = start("t.py second", "host2", **env)
    first = start("--nproc-per-node 2 t.py", **env)
    says(second, "attempt 0: 2 of 3 second")
    stranger = start("t.py", "host4", **env | {"RUNTIME_JOB_KEY": ""})
    assert (stranger.wait(), "need the same RUNTIME_JOB_KEY" in stranger.err) == (2, True)
    says(first, "was refused, since it has another key. Nodes that share no home")
    third = start("t.py", "host3", **env)
    says(third, "attempt 1: 3 of 4")
    third.kill("host3", LAUNCHER, signal.SIGTERM)
    says(second, "attempt 2: 2 of 3")
    assert third.wait() == 143, third.describe()
    finish(second, first)
    second.assert_nothing_left()


def test_nodes_by_hand_outlive_the_first_one_and_take_it_back(hosts, start, tmp_path):
    env = {"PET_NNODES": "2", "PET_RDZV_ENDPOINT": "host1", "RUNTIME_JOB_KEY": "k"}
    first = start("t.py", **env)
    second = start("t.py", "host2", **env)
    says(second, "attempt 0: 1 of 2")
    spare = start("t.py", "host3", **env)
    says(first, "host host3 has joined")

    def has_three_voters():
        env = {"HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
        status = hosts.python("host1", "-m", "runtime", "status", "--json", env=env, timeout=120)
        return sum(host["voter"] for host in json.loads(status.stdout)["hosts"]) == 3

    first.wait_until(has_three_voters, "three voters", 120)
    first.kill("host1", LAUNCHER, signal.SIGKILL)
    says(spare, "attempt 1: . of 2")
    back = start("t.py", **env)
    second.wait_until(lambda: "host1 has joined" in second.err + spare.err, "host1", 120)
    later = start("t.py", "host4", **env)  # It finds the job at the endpoint again.
    second.wait_until(lambda: "host4 has joined" in second.err + spare.err, "host4", 120)
    (tmp_path / "enough").touch()
    for job in (second, spare, back, later):
        assert job.wait() == 0, job.describe()


def test_nodes_with_different_role_names_form_one_group(start, tmp_path):
    (tmp_path / "t.py").write_text("import os; print(os.getenv('ROLE_NAME'), os.getenv('RANK'))")
    line = "--nnodes 2 --master-addr host1 --node-rank {} --role {} t.py"
    first = start(line.format(0, "trainer"), "host1")
    second = start(line.format(1, "reader"), "host2")
    assert (first.wait(60), second.wait(60)) == (0, 0), second.describe()
    assert "trainer 0" in first.out
    assert "[reader0]:reader 1" in second.out
    assert "ROLE_RANK and ROLE_WORLD_SIZE count the workers of all nodes" in second.err


def test_with_static_ranks_every_node_ends_as_the_job_does(start, tmp_path):
    (tmp_path / "t.py").write_text("import os, sys; sys.exit(7 * (os.environ['RANK'] == '2'))")
    order = {"host2": 2, "host1": 0, "host3": 1}
    for job in [
        start(f"--nnodes 3 --node-rank {n} --master-addr host1 t.py", host)
        for host, n in order.items()
    ]:
        assert (job.wait(60), "rank 2 on host2" in job.box) == (7, True)
