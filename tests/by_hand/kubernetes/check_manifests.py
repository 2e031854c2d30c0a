"""The manifests and the commands of docs/kubernetes.md, on the cluster of cluster.sh.

`tox -e kubernetes` runs these tests. The file's name keeps any other run of pytest from doing so.
"""

import json
import re
import secrets
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[2] / "examples" / "clusters"
SHARED = Path("/run/shared")
"""The volume that the pods have at /shared."""
TIMEOUT_S = 400

pytestmark = pytest.mark.timeout(1200)


def kubectl(*words: str, stdin: str = "", check: bool = True) -> str:
    done = subprocess.run(["kubectl", *words], input=stdin, capture_output=True, text=True)
    assert done.returncode == 0 or not check, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module", autouse=True)
def _prepare_cluster() -> None:
    assert SHARED.is_dir(), "run these tests with `tox -e kubernetes`, and on no other cluster"
    kubectl("delete", "secret", "train-key", "--ignore-not-found")
    kubectl("create", "secret", "generic", "train-key", f"--from-literal=key={secrets.token_hex()}")
    offer = {"status": {"capacity": {"nvidia.com/gpu": 32, "rdma/hca": 4}}}
    kubectl("patch", "node", "node1", "--subresource=status", "--patch", json.dumps(offer))


@pytest.fixture(autouse=True)
def _use_empty_cluster() -> Iterator[None]:
    shutil.copytree(HERE / "programs", SHARED, dirs_exist_ok=True)
    yield
    print(kubectl("get", "jobs,pods"))  # pytest shows this if the test has failed.
    for pod in list_pods():
        print(f"--- {pod}\n{kubectl('logs', pod, check=False)}")
    kubectl("delete", "jobs", "--all", "--cascade=foreground")
    subprocess.run(["find", SHARED, "-mindepth", "1", "-delete"], check=True)


def apply(manifest: str, args: list[str] | None = None, nnodes: int | None = None) -> None:
    """Apply an example. With `args`, it runs a program of `programs/` in place of its own."""
    objects = list(yaml.safe_load_all((EXAMPLES / manifest).read_text()))
    pod = objects[-1]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    if args is not None:
        container["args"] = args
        container["workingDir"] = "/shared"
    if nnodes is not None:
        position = container["command"].index("--nnodes=2")
        container["command"][position] = f"--nnodes={nnodes}"

    if "nvidia.com/gpu" in container["resources"].get("limits", {}):
        # This looks like one GPU to the launcher, while torch stays on the CPU.
        mount_from_node(pod, "/dev/null", "/dev/nvidia0")
    else:
        del container["resources"]  # The node may have too few cores.
    kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(objects))


def mount_from_node(pod: dict, source: str, target: str) -> None:
    name = Path(target).name
    (container,) = pod["containers"]
    volume = {"name": name, "hostPath": {"path": source}}
    pod.setdefault("volumes", []).append(volume)
    mount = {"name": name, "mountPath": target, "readOnly": True}
    container.setdefault("volumeMounts", []).append(mount)


def list_pods(*options: str) -> list[str]:
    return kubectl("get", "pods", "--output=jsonpath={.items[*].metadata.name}", *options).split()


def find_running_pod(index: int) -> str:
    labels = f"--selector=job-name=train,batch.kubernetes.io/job-completion-index={index}"
    is_running = "--field-selector=status.phase=Running"
    (pod,) = list_pods(labels, is_running)
    return pod


def wait_for_output(pattern: str) -> list[str]:
    """Wait until the output of the pods that exist matches `pattern`, and return all matches."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        output = kubectl("logs", "--selector=job-name", "--tail=-1", check=False)
        if matches := re.findall(pattern, output):
            return matches
        time.sleep(1)
    pytest.fail(f"no pod has printed {pattern!r}")


def wait_for_success(job: str = "train") -> None:
    kubectl("wait", f"job/{job}", "--for=condition=Complete", f"--timeout={TIMEOUT_S}s")


def evict(pod: str) -> None:
    """Evict a pod as `kubectl drain` does."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    url = f"/api/v1/namespaces/default/pods/{pod}/eviction"
    kubectl("create", "--raw", url, "-f", "-", stdin=json.dumps(eviction))


def find_newest_step(pattern: str) -> int:
    return max(map(int, wait_for_output(pattern)))


def test_the_example_trains_and_goes_on_after_an_eviction() -> None:
    apply("job.yaml")
    trained = find_newest_step(r"step (\d+): loss")
    evict(find_running_pod(1))
    assert find_newest_step(r"resumed step (\d+) on 2 ranks") >= trained


@pytest.mark.parametrize("index", [1, 0])
def test_held_steps_survive_an_eviction(index: int) -> None:
    apply("job.yaml", ["--nproc-per-node=gpu", "hold.py"])
    wait_for_output("held step 3")
    held = find_newest_step(r"held step (\d+)")
    evict(find_running_pod(index))
    assert find_newest_step(r"resumed step (\d+)") >= held

    (SHARED / "finish").touch()
    wait_for_success()
    counted_failures = kubectl("get", "job/train", "--output=jsonpath={.status.failed}")
    assert counted_failures == ""


def test_a_job_that_is_deleted_and_applied_again_resumes() -> None:
    apply("job.yaml", ["--nproc-per-node=gpu", "hold.py"])
    wait_for_output("held step 3")
    held = find_newest_step(r"held step (\d+)")
    kubectl("delete", "job", "train")
    apply("job.yaml", ["--nproc-per-node=gpu", "hold.py"])
    assert find_newest_step(r"resumed step (\d+)") >= held

    (SHARED / "finish").touch()
    wait_for_success()
    assert list_pods("--field-selector=status.phase=Failed") == []


def test_the_commands_reach_a_running_job() -> None:
    apply("job.yaml", ["--nproc-per-node=gpu", "hold.py"])
    wait_for_output("held step 3")
    assert "train-1" in kubectl("exec", "job/train", "--", "peer-runtime", "status")
    assert "hold.py" in kubectl("exec", "job/train", "--", "peer-runtime", "stack")
    assert kubectl("exec", "job/train", "--", "peer-runtime", "why")
    logs = kubectl("exec", "job/train", "--", "peer-runtime", "logs")
    assert set(re.findall(r"(\d)\] held step", logs)) == {"0", "1"}

    pod = find_running_pod(0)
    serve = ["kubectl", "exec", pod, "--", "peer-runtime", "dashboard", "--port", "8600"]
    forward = ["kubectl", "port-forward", pod, "8600"]
    with (
        subprocess.Popen(serve, stdout=subprocess.PIPE, text=True) as server,
        subprocess.Popen(forward, stdout=subprocess.PIPE, text=True) as forwarder,
    ):
        try:
            url_file = server.stdout.readline().split()[-1]
            url = kubectl("exec", pod, "--", "cat", url_file).strip()
            assert "Forwarding" in forwarder.stdout.readline()
            with urllib.request.urlopen(url) as page:
                assert b"<html" in page.read()
        finally:
            server.kill()
            forwarder.kill()


def test_a_failure_is_explained_by_the_pod_and_then_by_the_log_folder() -> None:
    (SHARED / "fail.py").write_text("raise ValueError('a bad batch')")
    apply("job.yaml", ["--nproc-per-node=gpu", "fail.py"])
    has_failed = "--for=jsonpath={.status.failed}"
    kubectl("wait", "job/train", has_failed, f"--timeout={TIMEOUT_S}s")
    assert "ValueError: a bad batch" in kubectl("describe", "pods")
    kubectl("delete", "job", "train", "--cascade=foreground")

    log_folder = min((SHARED / "logs").iterdir())
    command = ["peer-runtime", "why", f"/shared/logs/{log_folder.name}"]
    container = {"name": "why", "image": "registry.example.com/train:1", "command": command}
    pod = {"containers": [container], "restartPolicy": "Never"}
    mount_from_node(pod, str(SHARED), "/shared")
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "why"}}
    job["spec"] = {"backoffLimit": 0, "template": {"spec": pod}}
    kubectl("apply", "-f", "-", stdin=json.dumps(job))
    wait_for_output("ValueError: a bad batch")


def test_a_program_for_ray_uses_the_gpus_of_both_pods() -> None:
    apply("job.yaml", ["--as-ray", "actors.py"])
    wait_for_output("engines on train-0 train-1")
    wait_for_success()


def test_the_roles_of_a_job_file_call_each_other() -> None:
    apply("job.yaml", ["--job=job.toml"])
    wait_for_success()
    trainer_hosts = wait_for_output(r"a trainer on (\S+) has rewards on train-0 train-1")
    assert sorted(trainer_hosts) == ["train-0", "train-1"]


def test_a_role_without_gpus_runs_in_the_cpu_pods() -> None:
    apply("job.yaml", ["--job=job.toml"], nnodes=4)
    apply("cpu-pods.yaml", ["--job=job.toml"])
    wait_for_success("train")
    wait_for_success("train-cpu")
    trainer_hosts = wait_for_output(r"a trainer on (\S+) has rewards on train-cpu-0 train-cpu-1")
    assert sorted(trainer_hosts) == ["train-0", "train-1"]
