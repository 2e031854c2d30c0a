"""Run frameworks that are written for Ray with `--as-ray`, on test hosts with emulated GPUs.

docs/contributing/testbed.md has the commands, and says what is real. Nothing of `ray` or `runtime`
is replaced.
"""

import os
import re
import shlex
import shutil
import signal
import time
from pathlib import Path

import psutil
import pytest

from tests.by_hand.rehearsal.check_recipes import Rehearsal
from tests.by_hand.rehearsal.environments import BUILDS, prepare_gpus

pytest_plugins = ["tests.support.hosts"]
pytestmark = pytest.mark.timeout(3600)

SCRIPTS = Path(__file__).with_name("ray_scripts")
# A start takes minutes on a machine with few cores.
PATIENCE = {
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "120000",
    "VLLM_ENGINE_READY_TIMEOUT_S": "1500",
}
# These suit a network that has only loopback. Test hosts have addresses, and their own GPUs.
VARIABLES_OF_ONE_HOST = ("VLLM_HOST_IP", "GLOO_SOCKET_IFNAME", "CUDA_VISIBLE_DEVICES")


class RayRehearsal(Rehearsal):
    """A folder with the tiny model and the launch scripts, and the job that runs in it."""

    def __init__(self, folder, hosts):
        super().__init__(folder)
        self.hosts = hosts
        shutil.copytree(SCRIPTS, folder, dirs_exist_ok=True)

    def launch(self, environment, command, *, hosts="host1", gpus=None):
        """Launch a command line on the first of `hosts`. A second launch replaces the output."""
        shutil.rmtree(self.folder / "home", ignore_errors=True)
        self.env = prepare_gpus(environment, 0, self.folder / "home") | PATIENCE
        for name in VARIABLES_OF_ONE_HOST:
            del self.env[name]
        if gpus is not None:
            self.env["CUDA_VISIBLE_DEVICES"] = gpus

        launch = ["peer-runtime", "launch", "--as-ray", "--log-dir", "logs", "--hosts", hosts]
        words = [*launch, *shlex.split(command)]
        with open(self.folder / "output.txt", "w") as output:
            self.launcher = self.hosts.popen(
                "host1", *words, cwd=self.folder, env=self.env, stdout=output, stderr=output
            )

    def kill_vllm_worker(self, host):
        processes = map(psutil.Process, self.hosts.pids(host))
        titles = ("VLLM::Worker", "RayWorkerProc")
        worker = next(each for each in processes if each.name().startswith(titles))
        os.kill(worker.pid, signal.SIGKILL)
        self.has_killed = True

    def wait_for_end(self, cause):
        """Return the exit code, once the job has ended and has left nothing behind."""
        since = time.monotonic()
        code = self.launcher.wait()
        print(f"the job has ended {time.monotonic() - since:.0f} s after {cause}")

        self.hosts.assert_empty(within=30)
        assert not self.hosts.list_job_folders()
        for host in ("host1", "host2"):
            assert not os.listdir(self.hosts.path(host, "/dev/shm"))
            # The frameworks leave their own sockets and locks, so those are only counted.
            temporary = os.listdir(self.hosts.path(host, "/tmp"))
            print(f"{host} has {len(temporary)} entries in /tmp")
        return code

    def ask_vllm(self):
        url = "localhost:8000/v1/completions"
        command = ["curl", "-sf", "--noproxy", "*", url, "--json", '{"prompt": "Hello"}']
        return self.hosts.exec("host1", *command, timeout=300).stdout


@pytest.fixture
def job(request, hosts, own_homes, monkeypatch):
    for variable in VARIABLES_OF_ONE_HOST:
        monkeypatch.delenv(variable, raising=False)
    name = request.node.name.removeprefix("test_").replace("_", "-")
    rehearsal = RayRehearsal(BUILDS / "runs" / name, hosts)
    yield rehearsal
    rehearsal.stop()


def test_verl(job):
    """Train with a tensor-parallel engine, resume on two hosts, and lose an engine there."""
    one_host = "trainer.n_gpus_per_node=2 actor_rollout_ref.rollout.tensor_model_parallel_size=2"
    # With these GPUs, an index in the place of a GPU's id makes the weight update fail.
    job.launch("verl", f"bash verl.sh {one_host} trainer.total_training_steps=3", gpus="2,3")
    assert job.wait_for_end("its launch") == 0
    assert "step:3 " in job.output

    two_hosts = "trainer.nnodes=2 trainer.val_before_train=False"
    job.launch("verl", f"bash two_hosts.sh bash verl.sh {two_hosts}", hosts="host1,host2")
    job.wait_for_text("step:5 ")
    assert "step:3 " not in job.output

    job.kill_vllm_worker("host2")
    assert job.wait_for_end("the kill") == 1


def test_vllm_serve(job):
    """Serve with a rank on each host, lose one, start again, and stop."""
    serve = "vllm serve model --tensor-parallel-size 2 --distributed-executor-backend ray"
    # The script starts the second server, since vLLM exits with code 0 after the loss of a worker.
    script = f"bash two_hosts.sh bash -c '{serve}; {serve}'"
    # A stop that waits for the workers outlasts the test's timeout.
    job.launch("verl", f"--drain-timeout 7200 {script}", hosts="host1,host2")
    job.wait_for_text("Application startup complete")
    assert '"completion_tokens":1' in job.ask_vllm()

    job.kill_vllm_worker("host2")
    job.wait_until(lambda: job.output.count("Application startup complete") == 2)
    assert '"completion_tokens":1' in job.ask_vllm()

    job.launcher.terminate()
    assert job.wait_for_end("the stop") == 143


def test_vllm_engines_in_turn(job):
    """Let a script fork an engine, kill it, and fork another one for the same GPUs."""
    job.launch("verl", "engines_in_turn.py", gpus="0,1")
    assert job.wait_for_end("its launch") == 0
    assert re.search(r"(?s)first answer: \[0\].*second answer: \[0\]", job.output)
    assert "We must use the `spawn`" not in job.output
