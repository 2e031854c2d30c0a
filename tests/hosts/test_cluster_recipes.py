"""Slurm's ways to ask for GPUs, and the files of examples/clusters, on test hosts."""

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
from tests.support.testbed.slurm import run_slurm
from tests.support.testbed.waiting import wait_for

RECIPES = ROOT / "examples" / "clusters"
GPUS = {
    "host1": ["a100", "a100"],
    "host2": ["a100", "a100"],
    "host3": ["a100"],
    "host4": ["a100", "h100"],
}

SHOW_GPU = """
    import os, socket
    gpus = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    print(f"uses {socket.gethostname()}:{gpus[int(os.environ['LOCAL_RANK'])]}")
"""

# It trains until it is told to stop, and its save lasts until the test allows it to end.
SAVE_AND_RESUME = """
    import os, time
    from pathlib import Path
    from runtime import current_worker

    print("runs in", *os.listdir("/mnt"))
    checkpoint = Path(f"checkpoint-{os.environ['RANK']}")
    if checkpoint.exists():
        print("resumed")
    else:
        worker = current_worker()
        assert not worker.should_stop
        print("training")
        while not worker.should_stop:
            time.sleep(0.05)
        print("saving")
        while not Path("may-save").exists():
            time.sleep(0.05)
        checkpoint.touch()
"""

# A mount namespace stands in for a container. /mnt tells which image it is.
APPTAINER = """\
#!/bin/sh
until [ "$1" = peer-runtime ]; do shift; done
exec unshare --mount sh -ec 'mount -t tmpfs none /mnt; touch /mnt/image; exec "$@"' sh "$@"
"""
SRUN_WITH_PYXIS = """\
#!/bin/bash
while [ "$1" != peer-runtime ]; do
    [[ $1 == --container-* ]] || options+=("$1")
    shift
done
exec /usr/bin/srun "${options[@]}" apptainer "$@"
"""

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
    """A user's shell on host1, in a folder that all hosts share."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        path = os.pathsep.join([str(folder), os.path.dirname(sys.executable), os.environ["PATH"]])
        self.env = {"HOME": str(folder), "PATH": path}

    def run(self, line: str, check: bool = True) -> str:
        """Run a command line, and return all that it prints."""
        done = self.hosts.exec(
            "host1", "sh", "-c", line, cwd=self.folder, env=self.env, check=check, timeout=120
        )
        return done.stdout + done.stderr

    def read_output(self) -> str:
        output = self.folder / "out"
        return output.read_text() if output.exists() else ""

    def wait_for_ranks(self, word: str) -> None:
        """Wait until all four ranks of the submitted job have printed `word`."""
        wait_for(lambda: self.read_output().count(f"] {word}") == 4, f"all ranks to say {word}", 90)

    def wait_for_state(self, job: str, state: str) -> str:
        """Wait until a job is in `state`, and return Slurm's description of it."""
        show = f"scontrol show job {job}"
        return self.run(f"until {show} | grep -q JobState={state}; do sleep 0.1; done; {show}")

    def count_checkpoints(self) -> int:
        return len(list(self.folder.glob("checkpoint-*")))


@pytest.fixture(scope="module")
def _slurm(testbed: Hosts) -> Iterator[None]:
    with run_slurm(testbed, GPUS, kill_wait_s=30):
        yield


@pytest.fixture
def cluster(
    _slurm: None, hosts: Hosts, tmp_path: Path, write: Callable[[str, str], Path]
) -> Iterator[Cluster]:
    write("show_gpu.py", SHOW_GPU)
    write("train.py", SAVE_AND_RESUME)
    cluster = Cluster(hosts, tmp_path)
    yield cluster
    print(
        cluster.read_output(), cluster.run("squeue")
    )  # pytest shows these if the test has failed.
    cluster.run("scancel --quiet --user=root")
    wait_for(lambda: not cluster.run("squeue --noheader"), "Slurm's jobs to end")


# Ways to ask for GPUs


def list_used_gpus(output: str) -> list[str]:
    return sorted(re.findall(r"\] uses (\S+)", output))


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("-N2 -w host1,host3 --gpus=a100:3", "host1:0 host1:1 host3:0"),
        (
            "-N2 -w host1,host4 -n4 --gpus-per-task=1 --gpu-bind=single:1",
            "host1:0 host1:1 host4:0 host4:1",
        ),
    ],
)
def test_each_rank_of_a_batch_script_has_its_own_gpu(
    cluster: Cluster, request_: str, expected: str
) -> None:
    # `sbatch --wait` would poll for the end only every few seconds.
    job = cluster.run(
        f"sbatch --parsable -o out {request_} --wrap 'peer-runtime launch show_gpu.py'"
    )
    cluster.wait_for_state(job.strip(), "COMPLETED")
    assert list_used_gpus(cluster.read_output()) == expected.split()


def test_the_ranks_under_salloc_leave_the_gpu_of_another_job_alone(cluster: Cluster) -> None:
    other_job = cluster.run("sbatch --parsable -w host1 --gpus=1 --mem=1 --wrap 'sleep 600'")
    cluster.wait_for_state(other_job.strip(), "RUNNING")
    salloc = "salloc -N2 -w host1,host2 --gpus=3 --mem=1"
    output = cluster.run(f"{salloc} peer-runtime launch show_gpu.py")
    assert list_used_gpus(output) == ["host1:1", "host2:0", "host2:1"]


def test_launchers_in_tasks_that_are_bound_to_one_gpu_use_all(cluster: Cluster) -> None:
    srun = "srun -N2 -w host1,host2 --gpus=4 --ntasks-per-gpu=1"
    output = cluster.run(f"{srun} peer-runtime launch show_gpu.py")
    assert list_used_gpus(output) == ["host1:0", "host1:1", "host2:0", "host2:1"]


# The batch scripts


def install_program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def submit_recipe(cluster: Cluster, recipe: str) -> str:
    """Submit a recipe for two nodes of two GPUs, and return the job's number once it trains."""
    install_program(cluster.folder / "apptainer", APPTAINER)
    if recipe.endswith(".sqsh"):
        install_program(cluster.folder / "srun", SRUN_WITH_PYXIS)
    options = "--parsable --output=out --nodelist=host1,host2 --gpus-per-node=2"
    job = cluster.run(f"sbatch {options} {RECIPES}/{recipe} train.py").strip()
    cluster.wait_for_ranks("training")
    if recipe.startswith("container"):
        cluster.wait_for_ranks("runs in image")
    return job


@pytest.mark.parametrize("recipe", ["train.sbatch", "container.sbatch train.sif"])
def test_a_job_saves_at_the_warning_and_goes_on_after_a_requeue(
    cluster: Cluster, recipe: str
) -> None:
    (cluster.folder / "may-save").touch()
    job = submit_recipe(cluster, recipe)
    # This is what `--signal=B:USR1@…` sends. Slurm looks at time limits only every 30 s.
    cluster.run(f"scancel --batch --signal=USR1 {job}")
    cluster.wait_for_state(job, "PENDING")
    assert cluster.count_checkpoints() == 4

    # Slurm would wait for two minutes. Its nodes refuse a job in the second in which it has ended.
    cluster.run(f"scontrol update job {job} StartTime=now+2")
    assert "Restarts=1" in cluster.wait_for_state(job, "COMPLETED")
    assert cluster.read_output().count("] resumed") == 4
    assert cluster.read_output().count("] training") == 4


@pytest.mark.parametrize("recipe", ["train.sbatch", "container.sbatch train.sqsh"])
def test_a_job_that_is_cancelled_while_it_saves_finishes_the_save_and_stays_cancelled(
    cluster: Cluster, recipe: str
) -> None:
    job = submit_recipe(cluster, recipe)
    cluster.run(f"scancel --batch --signal=USR1 {job}")
    cluster.wait_for_ranks("saving")
    cluster.run(f"scancel {job}")
    wait_for(lambda: "CANCELLED AT" in cluster.read_output(), "Slurm's SIGTERM")
    (cluster.folder / "may-save").touch()

    description = cluster.wait_for_state(job, "CANCELLED")
    assert "Restarts=0" in description
    assert "ExitCode=138:0" in description  # The script has outlived SIGTERM, and waited.
    assert cluster.count_checkpoints() == 4


# The JobSet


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
    drain_timeout = re.search(r"--drain-timeout=(\d+)", " ".join(container["command"]))
    assert drain_timeout is not None
    assert int(drain_timeout[1]) < pod["terminationGracePeriodSeconds"]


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
