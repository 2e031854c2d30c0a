"""The example with a pretrained model, copied out of the repository and run on a tiny Llama.

`smollm_grpo_programs/replay.py` repeats each run in plain torch, and compares the exports.
"""

import os
import re
import runpy
import shutil
import signal
from contextlib import chdir, contextmanager

import pytest
from safetensors.numpy import load_file

from tests.examples.running import (
    INSTALLED_PRELOAD,
    PROGRAMS,
    find_worker,
    kill_worker,
    run_program,
)
from tests.support.gpus import standin_env
from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

EXAMPLE = ROOT / "examples" / "smollm_grpo"
WAIT_S = 240
# Nine samples in batches of two leave the second trainer without one in the last pass.
SETTINGS = {"prompts_per_step": 3, "group_size": 3, "micro_batch_size": 2, "learning_rate": 0.01}
PRELOAD = f"tests.support.without_torchao,{INSTALLED_PRELOAD}"

pytestmark = pytest.mark.timeout(900)


def replay(job, model, tolerance):
    """Compare a finished run with its replay, and return the number of steps."""
    with chdir(job.cwd):
        return run_program("replay.py", model, tolerance)["steps"]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Return the folder of a tiny random model."""
    folder = tmp_path_factory.mktemp("model")
    run_program("make_model.py", folder)
    return folder


@pytest.fixture
def start(launch, model, tmp_path):
    """Copy the example, change its task and sizes, and return a function that launches it."""
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("out"))
    shutil.copy(PROGRAMS / "task.py", tmp_path)
    shutil.copy(PROGRAMS / "recording.py", tmp_path)
    text = (tmp_path / "job.toml").read_text()
    text = text.replace("trainer:Trainer", "recording:RecordingTrainer")
    for key, value in SETTINGS.items():
        text = re.sub(rf"(?m)^{key} = \S+", f"{key} = {value}", text)
    (tmp_path / "job.toml").write_text(text)

    def start(*overrides, gpus=0, preload=PRELOAD):
        options = ["--job", "job.toml", "--preload", preload, "--set", f"config.model={model}"]
        for override in overrides:
            options += ["--set", override]
        env = {}
        if gpus:
            env = standin_env(gpus)
            env["PYTHONPATH"] += os.pathsep + str(ROOT)
        return launch(*options, env=env)

    return start


def list_gaps(job):
    return [float(gap) for gap in re.findall(r"log-prob gap (\S+)", job.out)]


def test_a_run_with_kills_an_edit_and_a_stop_computes_grpo(start, model, shell, tmp_path):
    @contextmanager
    def paused_in_step(step):
        job.wait_for_files(f"held-{step}", timeout=WAIT_S)
        yield
        (tmp_path / f"hold-{step}").unlink()

    for step in (1, 2, 4, 5):
        (tmp_path / f"hold-{step}").touch()
    # `restart` refuses a role that preloads a module from PYTHONPATH.
    job = start("config.steps=5", "config.save_every=3", preload=INSTALLED_PRELOAD)
    with paused_in_step(1):
        kill_worker(job, "generator-1")
    with paused_in_step(2):
        generators = [find_worker(job, "generator-0")]
        kill_worker(job, "trainer-0")
    with paused_in_step(4):
        generators.append(find_worker(job, "generator-1"))
        source = tmp_path / "trainer.py"
        source.write_text(source.read_text().replace("resumed step", "edited, and resumed step"))
        places = f"HOME={job.home} RUNTIME_TMPDIR={job.runtime_dir}"
        shell(f"{places} peer-runtime restart trainer", timeout=WAIT_S)
    with paused_in_step(5):
        assert [find_worker(job, f"generator-{rank}") for rank in (0, 1)] == generators
        job.signal(signal.SIGINT)
        job.wait(WAIT_S)
    assert "] resumed step 1" in job.out, job.describe()
    assert "edited, and resumed step 3" in job.out, job.describe()
    assert re.findall(r"step (\d)/5", job.out) == ["1", "2", "3", "4"]
    assert "wrote step 4 from memory" in job.err, job.describe()
    assert not (tmp_path / "out" / "model").exists()

    job = start("config.steps=5", "roles.generator.total=1")
    assert job.wait(WAIT_S) == 0, job.describe()
    assert "resumed step 4" in job.out
    assert replay(job, model, tolerance=1e-3) == 5

    other_model = shutil.copytree(model, tmp_path / "other-model")
    one_of_each = ["roles.trainer.total=1", "roles.generator.total=1"]
    job = start(f"config.model={other_model}", *one_of_each)
    assert job.wait(WAIT_S) == 1, job.describe()
    assert f"holds a run of {model}, but config.model is {other_model}" in job.err


def test_the_generators_follow_an_adapter(start, tmp_path):
    on_policy = "config.max_staleness=0"
    overrides = ["config.steps=2", "config.lora=4", on_policy, "roles.generator.total=1"]
    job = start(*overrides, preload=f"{PRELOAD},peft")
    assert job.wait(WAIT_S) == 0, job.describe()
    assert_quiet(job.err)
    assert len(list_gaps(job)) == 2
    assert max(list_gaps(job)) < 1e-4
    adapter = load_file(tmp_path / "out" / "adapter" / "adapter_model.safetensors")
    assert all(values.any() for values in adapter.values())


def test_a_run_on_four_gpus_resumes_on_one(start, model):
    job = start("config.steps=2", gpus=4)
    assert job.wait(WAIT_S) == 0, job.describe()
    assert_quiet(job.err)
    assert f"training {model} on cuda" in job.out

    one_gpu = [
        f"roles.{role}.{setting}"
        for role in ("trainer", "generator")
        for setting in ("total=1", "resource.accelerator=0.5")
    ]
    job = start("config.steps=3", *one_gpu, gpus=1)
    assert job.wait(WAIT_S) == 0, job.describe()
    assert "resumed step 2" in job.out
    # On GPUs the example computes in bfloat16, and the replay in float32.
    assert replay(job, model, tolerance=0.2) == 3


def test_the_task_rewards_only_finished_right_answers_and_holds_problems_out():
    task = runpy.run_path(str(EXAMPLE / "task.py"))
    problems, held_out = task["load_problems"]()
    assert (len(problems), len(held_out)) == (720, 100)
    assert not any(problem in problems for problem in held_out)

    def score(text, finished=True):
        return task["compute_reward"]({"answer": "68"}, text, finished)

    assert score("46 + 22 = 68.") == 1
    assert score("46 + 22 = 68", finished=False) == 0
    assert [score(text) for text in ("", "168", "-68", "1.68", "68 or 69")] == [0] * 5
