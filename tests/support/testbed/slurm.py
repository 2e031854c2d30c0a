"""Run a real Slurm on test hosts of its own, set up as sites do it, and use it as their users do.

host1 is the login node, and runs the controller. The other hosts are nodes with made-up GPUs.
"""

import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.hosts import Hosts, make_testbed
from tests.support.needs import need
from tests.support.testbed.rack import HERE, run
from tests.support.testbed.slurm_packages import SUITE, unpack_slurm
from tests.support.testbed.waiting import wait_for
from tests.support.venvs import ROOT

LOGIN_NODE = "host1"
GPUS = {
    "host2": ["a100"] * 4,
    "host3": ["a100"] * 4,
    "host4": ["a100", "a100", "h100", "h100"],
}
"""The type of each GPU of each node."""
USER_ID = 4100

# The times before a kill are long, since tests wait for saves and not for kills.
_SETTINGS = """\
ClusterName=site
SlurmctldHost=host1
SlurmUser=root
AuthInfo=socket=/run/munge.socket
StateSaveLocation=/run/slurm/state
SlurmdSpoolDir=/var/tmp/slurmd
SlurmctldPidFile=/run/slurm/slurmctld.pid
SlurmdPidFile=/run/slurm/slurmd.pid
SlurmctldLogFile=/run/slurm/log
SlurmdLogFile=/run/slurm/log
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/cgroup
TaskPlugin=task/cgroup
PrologFlags=Contain
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=500
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
KillWait=60
KillOnBadExit=1
MessageTimeout=60
ReturnToService=2
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=2
GresTypes=gpu
NodeName=DEFAULT Sockets=2 CoresPerSocket=4 ThreadsPerCore=2 RealMemory=16000
{nodes}
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 GraceTime=600
PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=off
"""
_CGROUP_SETTINGS = "CgroupPlugin=cgroup/v1\nConstrainDevices=yes\n"
_CONTROLLERS = ("freezer", "devices")


class Cluster:
    """A user's shell on the login node, in a home folder that all hosts share."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        os.chown(folder, USER_ID, USER_ID)
        path = os.pathsep.join([str(folder), os.path.dirname(sys.executable), "/usr/bin:/bin"])
        self._env = {"HOME": str(folder), "PATH": path, "USER": "user", "OMP_NUM_THREADS": "1"}

    def execute(
        self, line: str, check: bool = True, timeout: float = 200, host: str = LOGIN_NODE
    ) -> subprocess.CompletedProcess[str]:
        more = {"cwd": self.folder, "env": self._env, "check": check, "timeout": timeout}
        return self.hosts.exec(host, *_as_user(line), **more)

    def run(self, line: str, check: bool = True) -> str:
        """Run a command line, and return all that it prints."""
        done = self.execute(line, check)
        return done.stdout + done.stderr

    def start(self, line: str, **more: object) -> subprocess.Popen[bytes]:
        """Start a command line. `more` is for `Popen`."""
        return self.hosts.popen(LOGIN_NODE, *_as_user(line), cwd=self.folder, env=self._env, **more)

    def submit(self, arguments: str) -> str:
        """Submit a job that writes to the file "out", and return its id."""
        return self.run(f"sbatch --parsable --output=out {arguments}").split()[0]

    def read_output(self) -> str:
        output = self.folder / "out"
        return output.read_text() if output.exists() else ""

    def wait_for_output(self, text: str, count: int = 1) -> None:
        wait_for(lambda: self.read_output().count(text) >= count, f"{count} times {text!r}", 120)

    def wait_for_state(self, job: str, state: str) -> str:
        """Wait until a job's state matches a pattern, and return Slurm's description of the job."""
        show = f"scontrol show job {job}"
        return self.run(f"until {show} | grep -qE 'JobState=({state})'; do sleep 0.2; done; {show}")

    def run_batch(self, arguments: str) -> str:
        """Run a job, which must succeed, and return its output."""
        # `sbatch --wait` would look for the end only every few seconds.
        description = self.wait_for_state(self.submit(arguments), "COMPLETED|FAILED")
        assert "JobState=COMPLETED" in description, self.read_output()
        return self.read_output()

    def start_now(self, job: str) -> None:
        """Let a requeued job start again. Slurm would wait until its credentials have expired."""
        # A node refuses a job in the second in which that has ended.
        self.hosts.exec(LOGIN_NODE, "scontrol", "update", "job", job, "StartTime=now+2")

    def list_hosts(self) -> list[dict]:
        """Return what `status` says of the hosts of the user's newest job."""
        return json.loads(self.execute("peer-runtime status --json").stdout)["hosts"]

    def kill_agent(self, node: str) -> None:
        (pid,) = (host["pid"] for host in self.list_hosts() if host["host"] == node)
        self.execute(f"kill -KILL {pid}", host=node)

    def cancel_all(self) -> None:
        self.run("scancel --quiet --me --full --signal=KILL; scancel --quiet --me", check=False)
        self.run('while [ -n "$(squeue --noheader)" ]; do sleep 0.2; done')

    def wait_until_nothing_is_left(self) -> None:
        def is_empty(host: str) -> bool:
            return not any("runtime" in command for command in self.hosts.processes(host))

        wait_for(lambda: all(map(is_empty, self.hosts.names)), "the job's processes to end")


def _as_user(line: str) -> list[str]:
    identity = [f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups", "--pdeathsig=keep"]
    return ["setpriv", *identity, "bash", "-c", line]


@contextmanager
def run_slurm(scratch: Path, suite: str | None = SUITE) -> Iterator[Hosts]:
    """Build the hosts, which share the folder `scratch`, and yield them once all nodes are idle.

    `suite` is the suite of Debian whose Slurm runs. None stands for the machine's own Slurm.
    """
    need(shutil.which("slurmctld"), "slurm-wlm and munge")
    usr = unpack_slurm(suite) if suite else ""
    scratch.chmod(0o755)
    cgroup = f"testbed-{os.getpid()}-slurm"
    try:
        with make_testbed(scratch, len(GPUS) + 1) as hosts:
            settings = hosts.state / "slurm"
            _write_settings(settings, scratch)
            for host in hosts.names:
                arguments = [settings, usr, len(GPUS.get(host, ())), f"{cgroup}/{host}"]
                boot = ["sh", "-e", HERE / "slurm_boot.sh", *arguments, *_list_closed_folders()]
                hosts.exec(host, *boot, cwd="/")
            wait_for(lambda: _are_all_idle(hosts), "all nodes of Slurm to be idle", 120)
            yield hosts
    finally:
        _remove_cgroups(cgroup)


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Give a file that imports this fixture Slurm's hosts, in place of the usual ones."""
    with run_slurm(tmp_path_factory.getbasetemp()) as hosts:
        yield hosts


@pytest.fixture
def cluster(hosts: Hosts, tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(hosts, tmp_path)
    yield cluster
    # pytest shows these if the test has failed.
    print(cluster.read_output(), cluster.run("squeue"))
    cluster.cancel_all()
    cluster.wait_until_nothing_is_left()


def _write_settings(folder: Path, home: Path) -> None:
    node_lines = []
    gpu_lines = []
    for name, types in GPUS.items():
        gres = ",".join(f"gpu:{type_}:{count}" for type_, count in Counter(types).items())
        node_lines.append(f"NodeName={name} Gres={gres}")
        for number, type_ in enumerate(types):
            gpu_lines.append(f"NodeName={name} Name=gpu Type={type_} File=/dev/nvidia{number}\n")

    folder.mkdir()
    slurm_settings = _SETTINGS.format(nodes="\n".join(node_lines))
    (folder / "slurm.conf").write_text(slurm_settings)
    (folder / "gres.conf").write_text("".join(gpu_lines))
    (folder / "cgroup.conf").write_text(_CGROUP_SETTINGS)
    user = f"user:x:{USER_ID}:{USER_ID}::{home}:/bin/bash\n"
    (folder / "passwd").write_text(Path("/etc/passwd").read_text() + user)
    key = folder / "munge.key"
    key.touch(mode=0o600)
    key.write_bytes(os.urandom(1024))


def _list_closed_folders() -> list[Path]:
    """Return the folders that only root may enter, and that hold Python or the project."""
    folders = set()
    for needed in (ROOT, Path(sys.prefix).resolve(), Path(sys.base_prefix).resolve()):
        folders.update([needed, *needed.parents])
    return sorted(folder for folder in folders if not folder.stat().st_mode & stat.S_IXOTH)


def _are_all_idle(hosts: Hosts) -> bool:
    states = hosts.exec(LOGIN_NODE, "sinfo", "--noheader", "--Node", "--format=%T", check=False)
    return set(states.stdout.split()) == {"idle"}


def _remove_cgroups(name: str) -> None:
    """Remove the groups that `slurm_boot.sh` and Slurm have made. Their processes have ended."""
    script = 'mount -t cgroup -o "$1" none "$2"; [ ! -d "$2/$3" ] || find "$2/$3" -type d -delete'
    with tempfile.TemporaryDirectory() as mount_point:
        for controller in _CONTROLLERS:
            run("unshare", "--mount", "sh", "-ec", script, "sh", controller, mount_point, name)
