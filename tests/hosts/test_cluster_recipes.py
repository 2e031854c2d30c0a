"""The manifests of examples/clusters, with their pods imitated on test hosts."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import yaml

from tests.support.hosts import Hosts
from tests.support.job import ROOT
from tests.support.testbed.slurm_programs import SAVE_AND_RESUME
from tests.support.testbed.waiting import wait_for

RECIPES = ROOT / "examples" / "clusters"

# This is the first process of a pod: `sh -ec POD NAME COMMAND...`. The pod has two GPUs.
POD = """
hostname "$0"
mount --bind pod-hosts /etc/hosts
mount -t tmpfs none /mnt
cp -a /dev/null /dev/zero /dev/urandom /mnt
mkdir /mnt/shm
touch /mnt/nvidia0 /mnt/nvidia1
mount --move /mnt /dev
exec "$@"
"""


class Cluster:
    """The hosts of the pods, and a folder that they share."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        path = os.pathsep.join([str(folder), os.path.dirname(sys.executable), os.environ["PATH"]])
        self.env = {"HOME": str(folder), "PATH": path}

    def read_output(self) -> str:
        output = self.folder / "out"
        return output.read_text() if output.exists() else ""

    def wait_for_ranks(self, word: str) -> None:
        """Wait until all four ranks have printed `word`."""
        wait_for(lambda: self.read_output().count(f"] {word}") == 4, f"all ranks to say {word}", 90)

    def count_checkpoints(self) -> int:
        return len(list(self.folder.glob("checkpoint-*")))


@pytest.fixture
def cluster(hosts: Hosts, tmp_path: Path, write: Callable[[str, str], Path]) -> Iterator[Cluster]:
    write("train.py", SAVE_AND_RESUME)
    cluster = Cluster(hosts, tmp_path)
    yield cluster
    print(cluster.read_output())  # pytest shows this if the test has failed.


def read_pod_spec() -> dict:
    jobset = yaml.safe_load((RECIPES / "jobset.yaml").read_text())
    (job,) = jobset["spec"]["replicatedJobs"]
    return job["template"]["spec"]["template"]["spec"]


def start_pods(cluster: Cluster) -> list[subprocess.Popen[bytes]]:
    """Run the manifest's command as the first process of two pods, named as JobSet names them."""
    jobset = yaml.safe_load((RECIPES / "jobset.yaml").read_text())
    subdomain = jobset["metadata"]["name"]
    (job,) = jobset["spec"]["replicatedJobs"]
    (container,) = read_pod_spec()["containers"]
    env = cluster.env | {variable["name"]: "secret" * 8 for variable in container["env"]}

    host_names = cluster.hosts.names[: job["template"]["spec"]["parallelism"]]
    pod_names = [f"{subdomain}-{job['name']}-0-{index}" for index in range(len(host_names))]
    records = ["127.0.0.1 localhost\n"]
    for host, pod in zip(host_names, pod_names, strict=True):
        records.append(f"{cluster.hosts.address(host)} {pod}.{subdomain}\n")
    (cluster.folder / "pod-hosts").write_text("".join(records))

    pods = []
    for index, (host, pod) in enumerate(zip(host_names, pod_names, strict=True)):
        argv = ["unshare", "--mount-proc", "--uts", "--pid", "--fork", "sh", "-ec", POD, pod]
        for word in container["command"] + container["args"]:
            expanded = word.replace("$(JOB_COMPLETION_INDEX)", str(index))
            argv.append(expanded.replace("/shared", str(cluster.folder)))
        with open(cluster.folder / "out", "a") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
            pods.append(cluster.hosts.popen(host, *argv, cwd=cluster.folder, env=env, **streams))
    return pods


def terminate_pod(pod: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM to a pod's first process alone, as Kubernetes does."""
    processes = psutil.Process(pod.pid).children(recursive=True)
    launcher = next(process for process in processes if process.name() == "runtime-launch")
    launcher.send_signal(signal.SIGTERM)


def test_all_ranks_save_when_a_pod_is_evicted_and_new_pods_go_on(cluster: Cluster) -> None:
    first_pod, second_pod = start_pods(cluster)
    cluster.wait_for_ranks("training")
    terminate_pod(second_pod)
    cluster.wait_for_ranks("saving")
    (cluster.folder / "may-save").touch()
    assert second_pod.wait(90) != 0  # That fails the Job, and JobSet deletes the other pods.
    terminate_pod(first_pod)
    first_pod.wait(90)
    assert cluster.count_checkpoints() == 4

    assert [pod.wait(90) for pod in start_pods(cluster)] == [0, 0]
    assert cluster.read_output().count("] resumed") == 4


def test_a_pod_has_longer_to_end_than_its_workers_have_to_save() -> None:
    pod = read_pod_spec()
    (container,) = pod["containers"]
    shutdown_timeout = re.search(r"--shutdown-timeout=(\d+)", " ".join(container["command"]))
    assert shutdown_timeout is not None
    assert int(shutdown_timeout[1]) < pod["terminationGracePeriodSeconds"]


def test_the_image_copies_files_that_exist_and_holds_the_script_of_the_manifest() -> None:
    copies = re.findall(r"(?m)^COPY (.+) \S+$", (RECIPES / "Dockerfile").read_text())
    sources = [ROOT / name for names in copies for name in names.split()]
    assert [source for source in sources if not source.exists()] == []
    (container,) = read_pod_spec()["containers"]
    (script,) = [word for word in container["args"] if word.endswith(".py")]
    assert script in [source.name for source in sources]


def test_the_job_has_the_pods_of_the_jobset() -> None:
    service, job = yaml.safe_load_all((RECIPES / "job.yaml").read_text())
    template = job["spec"]["template"]
    pod = template["spec"]
    (container,) = pod["containers"]
    assert template["metadata"]["labels"] == service["spec"]["selector"]

    # Only the name of the first pod differs.
    subdomain = pod.pop("subdomain")
    assert subdomain == service["metadata"]["name"]
    assert container["env"].pop(0)["name"] == "JOB_NAME"
    position = container["command"].index(f"--rdzv-endpoint=$(JOB_NAME)-0.{subdomain}:29400")
    container["command"][position] = "--rdzv-endpoint=train-node-0-0.train:29400"
    assert pod == read_pod_spec()
