"""Run the manual's recipes for GPUs on the emulated driver, through a kill and a restart.

`tox -e rehearsal` runs this. docs/contributing/testbed.md says what is real in it.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.by_hand.rehearsal.environments import BUILDS, find_arguments, prepare_gpus, read_page
from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

pytestmark = pytest.mark.timeout(1800)

LAUNCH = "peer-runtime launch"
# The page's seven trainers would only take longer.
TWO_TRAINERS = ["--set", "roles.trainer.total=2"]
# With equal rewards, the example would skip its backward pass.
RANDOM_REWARD = "\n\ndef compute_reward(*_):\n    return random.random()\n"


class Rehearsal:
    """A folder with the tiny models, and the job that runs in it."""

    def __init__(self, folder):
        self.folder = folder
        self.launcher = None
        self.has_killed = False
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(BUILDS / "hub", folder)

    @property
    def output(self):
        return (self.folder / "output.txt").read_text(errors="replace")

    def write_block(self, name, text, language):
        """Write the first block of code in that language to a file."""
        block = re.search(rf"(?ms)^```{language}\n(.*?)^```", text)[1]
        (self.folder / name).write_text(block)

    def launch(self, environment, gpus, options):
        self.env = prepare_gpus(environment, gpus, self.folder / "home")
        command = ["peer-runtime", "launch", "--log-dir", "logs", *options]
        with open(self.folder / "output.txt", "w") as output:
            self.launcher = subprocess.Popen(
                command, cwd=self.folder, env=self.env, stdout=output, stderr=output
            )

    def read_status(self, name):
        """Return what `peer-runtime status` says of a worker."""
        [record] = self.folder.glob("logs/[0-9]*/job.json")
        command = ["peer-runtime", "status", "--json", record.parent.name]
        status = json.loads(subprocess.check_output(command, env=self.env))
        role, _, rank = name.rpartition("-")
        return status["roles"][role][int(rank)]

    def wait_until(self, condition):
        while not condition():
            assert self.has_killed or "restarting" not in self.output, f"see {self.folder}"
            assert self.launcher.poll() is None, f"the job has ended: see {self.folder}/output.txt"
            time.sleep(0.2)

    def wait_for_text(self, pattern):
        self.wait_until(lambda: re.search(pattern, self.output))

    def wait_for_file(self, name):
        self.wait_until((self.folder / name).exists)

    def kill(self, name):
        os.kill(self.read_status(name)["pid"], signal.SIGKILL)
        self.has_killed = True

    def finish(self):
        assert self.launcher.wait() == 0, f"see {self.folder}/output.txt"

    def stop(self):
        if self.launcher is not None:
            self.launcher.terminate()
            self.launcher.wait()


@pytest.fixture
def job(request):
    # vLLM's servers take orders from anybody, and the libraries would call home.
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "run this in a network namespace, as `tox -e rehearsal` does"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    name = re.sub(r"\W+", "-", request.node.name).removeprefix("test_").strip("-")
    rehearsal = Rehearsal(BUILDS / "runs" / name)
    yield rehearsal
    rehearsal.stop()


def test_getting_started(job):
    page = read_page("sft")
    job.write_block("sft.py", page, "python")
    job.launch("sft", 2, find_arguments(page, LAUNCH))
    job.wait_for_text(r"(?s)'loss'.*'loss'")  # Trainer logs every tenth step.
    assert_quiet(job.output)

    job.kill("default-1")
    job.finish()
    assert "restarting all 2" in job.output
    assert (job.folder / "adapter/adapter_model.safetensors").exists()


@pytest.mark.parametrize(
    ("gpus", "settings"),
    [
        pytest.param(3, [], id="sharded"),
        pytest.param(
            1,
            [
                "roles.trainer.total=1",
                "roles.trainer.resource.accelerator=0.5",
                "roles.generator.resource.accelerator=0.5",
            ],
            id="one_gpu",
        ),
    ],
)
def test_example(job, gpus, settings):
    shutil.copytree(ROOT / "examples/smollm_grpo", job.folder, dirs_exist_ok=True)
    with open(job.folder / "task.py", "a") as task:
        task.write(RANDOM_REWARD)
    options = find_arguments(read_page("example"), LAUNCH)
    for setting in ["roles.generator.total=1", *settings]:
        options += ["--set", setting]
    job.launch("example", gpus, options)
    job.wait_for_text("step 2/")
    assert_quiet(job.output)

    job.kill("trainer-0")
    job.wait_for_text(r"(?s)resumed step .* step \d+/")
    job.kill("generator-0")
    job.finish()
    assert job.output.count("Initializing a V1 LLM engine") == 2
    assert (job.folder / "out/model/model.safetensors").exists()


def test_example_with_turns(job):
    shutil.copytree(ROOT / "examples/smollm_grpo", job.folder, dirs_exist_ok=True)
    with open(job.folder / "task.py", "a") as task:
        task.write(RANDOM_REWARD)
    page = read_page("example").partition("## Taking turns")[2]
    options = find_arguments(page, LAUNCH)
    for setting in ["roles.trainer.total=2", "roles.generator.total=2"]:
        options += ["--set", setting]
    job.launch("example", 2, options)
    job.wait_for_text("step 2/")
    assert_quiet(job.output)

    job.kill("trainer-0")
    job.wait_for_text(r"(?s)resumed step .* step \d+/")
    job.kill("generator-0")
    job.finish()
    assert job.output.count("Initializing a V1 LLM engine") == 3
    assert job.output.count("seconds to fall asleep") >= 2 * 19
    assert "exported step 20" in job.output


def test_async_grpo_trainer(job):
    page = read_page("trl")
    job.write_block("job.toml", page, "toml")
    job.write_block("grpo.py", page, "python")
    job.launch("trl", 3, [*find_arguments(page, LAUNCH), *TWO_TRAINERS])
    job.wait_until(lambda: job.output.count("'loss'") > 10)  # It saves the tenth step.
    assert_quiet(job.output)

    job.kill("trainer-1")
    job.wait_for_text(r"(?s)restarting.*Application startup complete.*Loaded new LoRA.*'loss'")
    assert job.read_status("trainer-0")["step"] >= 10


def test_grpo_trainer(job):
    page = read_page("trl")
    job.write_block("job.toml", page.partition("## `GRPOTrainer`")[2], "toml")
    shutil.copy(Path(__file__).with_name("grpo.py"), job.folder)
    job.launch("trl", 3, [*find_arguments(page, LAUNCH), *TWO_TRAINERS])
    job.wait_for_file("out/checkpoint-4")
    assert_quiet(job.output)

    job.kill("vllm-0")
    job.finish()
    assert re.search(r"starting from \S*out/checkpoint-", job.output)


def test_ray_worker_is_reported_only_when_it_is_stuck(job):
    # The script sends a function to the worker, which vLLM refuses by default.
    options = ["--as-ray", "--hang-timeout", "15", "-x", "VLLM_ALLOW_INSECURE_SERIALIZATION=1"]
    script = Path(__file__).with_name("ray_scripts") / "idle_engine.py"
    job.launch("example", 1, [*options, script, "Qwen/Qwen2.5-0.5B"])
    job.finish()
    _, idle, blocked = re.split("the engine is (?:idle|blocked)", job.output)
    assert "no progress" not in idle
    assert re.search(r"waited for +RayWorkerProc", blocked)
