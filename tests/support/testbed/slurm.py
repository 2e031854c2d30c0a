"""Run a real Slurm on the test hosts: slurmctld on host1, and munged and slurmd on every host."""

import contextlib
import os
import shutil
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from tests.support.hosts import Hosts
from tests.support.needs import need
from tests.support.testbed.waiting import wait_for

SETTINGS = """\
ClusterName=testbed
SlurmctldHost=host1
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket=/run/munge.socket
CredType=cred/munge
StateSaveLocation=/tmp/slurm/ctld
SlurmdSpoolDir=/tmp/slurm/d
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd.pid
SlurmctldLogFile=/tmp/slurm/slurmctld.log
SlurmdLogFile=/tmp/slurm/slurmd.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
MpiDefault=none
SwitchType=switch/none
ReturnToService=2
SlurmdTimeout=10
SlurmctldTimeout=10
KillWait={kill_wait_s}
MinJobAge=300
SchedulerParameters=batch_sched_delay=0,sched_interval=2
NodeName=DEFAULT CPUs=2 RealMemory=4000 State=UNKNOWN
{nodes}
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""

# A host's mounts are its own, so the machine's /etc/slurm stays as it is.
# Slurm takes any device file for a GPU, so these are twins of /dev/null.
START = """
mkdir -p /tmp/slurm/ctld /tmp/slurm/d
for number in 0 1 2 3; do
    mknod /tmp/slurm/gpu$number c 1 3
done
mount --bind "$1" /etc/slurm
munged --force --key-file=/etc/slurm/munge.key --socket=/run/munge.socket \
    --pid-file=/run/munged.pid --log-file=/tmp/slurm/munged.log --seed-file=/tmp/slurm/munge.seed
if [ "$(hostname)" = host1 ]; then
    slurmctld -c
fi
slurmd
"""

# `pidof` sees only the processes of the host on which it runs.
STOP = """
while daemons=$(pidof slurmd slurmctld munged); do
    kill -KILL $daemons
    sleep 0.05
done
umount /etc/slurm
rm -rf /tmp/slurm /run/munge.socket* /run/munged.pid /run/slurm*.pid
"""


@contextlib.contextmanager
def run_slurm(
    hosts: Hosts, gpus: Mapping[str, Sequence[str]] | None = None, kill_wait_s: int = 5
) -> Iterator[None]:
    """Keep Slurm running for a `with` block, which begins when all nodes are idle.

    `gpus` has, for some hosts, the type of each GPU, such as `{"host1": ["a100", "a100"]}`.
    `kill_wait_s` is the time between Slurm's SIGTERM and its SIGKILL.
    """
    need(shutil.which("slurmctld"), "slurm-wlm and munge")
    settings = hosts.state / "slurm"
    settings.mkdir(exist_ok=True)
    nodes, gres = _describe_nodes(hosts.names, gpus or {})
    (settings / "slurm.conf").write_text(SETTINGS.format(nodes=nodes, kill_wait_s=kill_wait_s))
    (settings / "gres.conf").write_text(gres)
    key = settings / "munge.key"
    key.touch(mode=0o600)
    key.write_bytes(os.urandom(1024))
    try:
        for host in hosts.names:
            hosts.exec(host, "sh", "-ec", START, "sh", settings)
        wait_for(lambda: _are_all_idle(hosts), "all nodes of Slurm to be idle")
        yield
    finally:
        for host in filter(hosts.has_power, hosts.names):
            hosts.exec(host, "sh", "-c", STOP)


def _describe_nodes(names: Sequence[str], gpus: Mapping[str, Sequence[str]]) -> tuple[str, str]:
    """Return the lines about the nodes for slurm.conf, and those for gres.conf."""
    node_lines = ["GresTypes=gpu"] if gpus else []
    gpu_lines = []
    for name in names:
        types = gpus.get(name, ())
        gres = ",".join(f"gpu:{type_}:{count}" for type_, count in Counter(types).items())
        node_lines.append(f"NodeName={name} Gres={gres}" if gres else f"NodeName={name}")
        for number, type_ in enumerate(types):
            gpu_lines.append(f"NodeName={name} Name=gpu Type={type_} File=/tmp/slurm/gpu{number}\n")
    return "\n".join(node_lines), "".join(gpu_lines)


def _are_all_idle(hosts: Hosts) -> bool:
    states = hosts.exec("host1", "sinfo", "--noheader", "--Node", "--format=%T", check=False)
    return states.stdout.split() == ["idle"] * len(hosts.names)
