"""What another ordinary account can reach of a job, for each way to start one."""

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support.hosts import Hosts
from tests.support.job import ROOT
from tests.support.needs import need
from tests.support.testbed.slurm import USER_ID, Cluster, cluster, testbed
from tests.support.testbed.waiting import wait_for

__all__ = ["cluster", "testbed"]

# Each port that a job may open, by its protocol and where it listens, and why that is safe.
CURVE = ("curve", "network")  # It demands the job's internal key.
RENDEZVOUS = ("rendezvous", "everywhere")  # It demands a line that is signed with the job's key.
DASHBOARD = ("http with a token", "loopback")  # It demands the token.
LOCAL_STORE = ("store", "loopback")  # Our records in it are signed. Those of gloo are torch's.
SIGNED_STORE = ("store", "everywhere")  # Our records in it are signed.
GROUP_STORE = ("store", "network")  # It has only gloo's addresses, and is as open as gloo.
LOCAL_GLOO = ("", "loopback")  # No other host can join the job.
GLOO = ("", "network")  # It is torch's own, and open.

OTHER_LAUNCHERS = ("salloc", "srun", "mpirun", "orted", "pt_elastic")
"""The ports of these programs are not ours. The last one is torchrun."""

WAIT = """
import os, pathlib, time
import runtime

HERE = pathlib.Path(__file__).parent

def wait():
    print("a private sample", flush=True)
    (HERE / "marks" / str(os.urandom(8).hex())).touch()
    while not (HERE / "marks" / "enough").exists():
        time.sleep(0.05)
"""

RANK = f"""{WAIT}
runtime.init()
runtime.barrier("all are there")
wait()
"""

GROUP = f"""{WAIT}
import sys

class Policy:
    def __init__(self):
        runtime.cluster.distributed.init_process_group()

if __name__ == "__main__":
    import runtime.cluster.distributed
    cluster = runtime.VirtualCluster([int(word) for word in sys.argv[1:]], use_gpus=False)
    group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Policy))
    wait()
    cluster.shutdown()
"""

LAUNCH = "peer-runtime launch"
BY_SSH = f"{LAUNCH} --ssh-config ssh/config --hosts host1:1,host2:1"
ON_EACH_NODE = f"{LAUNCH} --nnodes 2 --nproc-per-node 1 --rdzv-endpoint host1:29400 rank.py"
MPIRUN = "mpirun --oversubscribe -n 2 -x HOME -mca plm_rsh_args '-F ssh/config'"

# For each way: its command, the number of processes that wait, and the ports that it opens.
WAYS = {
    "plain python": ("python rank.py", 1, set()),
    "one host": (f"{LAUNCH} -n 2 --dashboard rank.py", 2, {DASHBOARD}),
    "detached": (f"{LAUNCH} -n 1 --detach rank.py", 1, set()),
    "ssh": (f"{BY_SSH} --sync /tmp/private/project rank.py", 2, {CURVE}),
    "each node": (f"{ON_EACH_NODE} & on_host2 {ON_EACH_NODE} && wait $!", 2, {CURVE, RENDEZVOUS}),
    "launchers of srun": (f"srun -N 2 {LAUNCH} rank.py", 2, {CURVE, RENDEZVOUS}),
    "allocation": (f"salloc -N 2 {LAUNCH} --nproc-per-node 1 rank.py", 2, {CURVE}),
    "srun on one node": ("srun -N 1 -n 2 python rank.py", 2, {LOCAL_STORE}),
    "srun": ("srun -N 2 python rank.py", 2, {CURVE, SIGNED_STORE}),
    "mpirun on one host": (f"{MPIRUN} python rank.py", 2, {LOCAL_STORE}),
    "mpirun": (f"{MPIRUN} -H host1,host2 {sys.executable} rank.py", 2, {CURVE, SIGNED_STORE}),
    "torchrun": ("python -m torch.distributed.run --standalone rank.py", 1, set()),
    "worker group": ("python group.py 2", 1, {LOCAL_STORE, LOCAL_GLOO}),
    "worker group on nodes": ("salloc -N 2 python group.py 1 1", 1, {CURVE, GROUP_STORE, GLOO}),
}


@pytest.fixture(scope="module")
def _with_ssh(testbed: Hosts) -> None:
    """Let the user log in to two hosts, as a site with Slurm does not."""
    for host in ("host1", "host2"):
        testbed.exec(host, "/usr/sbin/sshd", "-f", testbed.state / "sshd_config")


def _set_up_account(cluster: Cluster) -> None:
    """Give the user programs, a login by ssh, and a project that only its parent folder hides."""
    state = cluster.hosts.state
    (cluster.folder / "ssh").mkdir()
    key = Path(shutil.copy(state / "user_key", cluster.folder / "ssh"))
    shutil.chown(key, USER_ID)
    settings = (state / "ssh_config").read_text().replace("User root", "User user")
    (cluster.folder / "ssh" / "config").write_text(settings.replace(f"{state}/user_key", str(key)))
    (cluster.folder / "rank.py").write_text(RANK)
    (cluster.folder / "group.py").write_text(GROUP)
    cluster.folder.chmod(0o755)
    cluster.run("mkdir -m 700 marks; mkdir -p -m 700 /tmp/private; mkdir -p /tmp/private/project")
    cluster.run("echo secret > /tmp/private/project/.env")


def _look_at_host(hosts: Hosts, host: str) -> dict:
    program = ROOT / "tests" / "support" / "second_account.py"
    done = hosts.python(host, program, USER_ID, *OTHER_LAUNCHERS, timeout=200)
    return json.loads(done.stdout)


@pytest.mark.usefixtures("_with_ssh")
@pytest.mark.parametrize("way", WAYS)
def test_another_account_reads_no_file_and_finds_only_known_ports(cluster: Cluster, way: str):
    need(shutil.which("mpirun"), "openmpi-bin")
    line, waiting_count, expected_ports = WAYS[way]
    _set_up_account(cluster)
    marks = cluster.folder / "marks"
    output = cluster.folder / "out"
    on_host2 = 'on_host2() { ssh -F ssh/config host2 "cd $PWD; HOME=$HOME PATH=$PATH $*"; }'
    with output.open("w") as file:
        job = cluster.start(f"umask 022; {on_host2}; {line}", stdout=file, stderr=subprocess.STDOUT)

    def has_begun() -> bool:
        assert not job.poll(), output.read_text()
        return len(list(marks.iterdir())) == waiting_count

    try:
        wait_for(has_begun, "the job to begin", 200)
        with ThreadPoolExecutor() as pool:
            looks = list(pool.map(partial(_look_at_host, cluster.hosts), cluster.hosts.names))
    finally:
        (marks / "enough").touch()
    assert job.wait(120) == 0, output.read_text()

    assert sum(look["file_count"] for look in looks) > waiting_count
    assert [path for look in looks for path in look["open_files"]] == []
    ports = [port for look in looks for port in look["ports"]]
    assert {(port["protocol"], port["scope"]) for port in ports} == expected_ports, ports
    assert "http://" not in output.read_text()
