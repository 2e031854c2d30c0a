"""The second example as a user runs it, small: the reward rises, also when its processes are
killed.

The warm-up takes longer than GRPO itself. So it runs once, and the other jobs resume after it.
"""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from examples.grpo.settings import FAST
from tests.support.gpus import standin_env
from tests.support.job import ROOT, Job

Launch = Callable[..., Job]

STEPS = 40
SETTINGS = {**FAST, "steps": STEPS, "groups": 32, "print_every": 1, "checkpoint_every": 5}
WARM = 0.3
LEARNT = 0.5
"""The warm-up ends at 0.38 with this seed; 40 steps of GRPO give about 0.65."""

NOTED = """
import os
from pathlib import Path

from examples.grpo.reward import Reward
from examples.grpo.rollout import Rollout
from examples.grpo.train import Trainer
from runtime import current_worker


def note(what, text=""):
    me = current_worker().actor_info
    name = f"{what}.{me.role}.{me.rank}.{me.restart_count}"
    Path(name + ".new").write_text(text)
    os.replace(name + ".new", name)


class NotedTrainer(Trainer):
    def __init__(self):
        note("pid", str(os.getpid()))
        super().__init__()


class NotedReward(Reward):
    def __init__(self):
        note("pid", str(os.getpid()))
        super().__init__()


class NotedRollout(Rollout):
    def __init__(self):
        note("pid", str(os.getpid()))
        super().__init__()

    def sample_groups(self, problems, version):
        super().sample_groups(problems, version)
        note("sampled", str(version))
"""


def write_job(cwd: Path) -> Path:
    """The example's own job file with other settings, and workers that write down what they do."""
    text = (ROOT / "examples" / "grpo" / "job.toml").read_text()
    config = {**SETTINGS, "seed": 0, "out": str(cwd / "out"), "resume": True}
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in config.items())
    text = re.sub(r"\[config\].*?\n\n", f"[config]\n{lines}\n", text, flags=re.DOTALL)
    text = re.sub(r'"examples\.grpo\.\w+:(\w+)"', r'"noted:Noted\1"', text)
    (cwd / "noted.py").write_text(NOTED)
    file = cwd / "job.toml"
    file.write_text(text)
    return file


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Run the example by its own command, and return its folder and what it has printed."""
    cwd = tmp_path_factory.mktemp("undisturbed")
    options = ["--fast", f"--steps={STEPS}", f"--checkpoint-every={STEPS}", f"--out={cwd}/out"]
    options.append(f"--set=groups={SETTINGS['groups']}")
    command = [sys.executable, ROOT / "examples/grpo/run.py", *options]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return cwd / "out", done.stdout


@pytest.fixture
def start(
    launch: Launch, shell: Callable[..., str], tmp_path: Path, undisturbed: tuple[Path, str]
) -> Launch:
    """Provide a function that starts the example from the checkpoint after its warm-up."""
    out, _ = undisturbed
    checkpoints = shutil.copytree(out / "checkpoints", tmp_path / "out" / "checkpoints")
    shell(f"peer-runtime ckpt rm {checkpoints} {STEPS}")
    # torch keeps a cache in the temporary directory, which is to be empty after a job.
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "torch-cache")}
    return lambda *options, **env: launch("--job", write_job(tmp_path), *options, env=cache | env)


def noted(job: Job, what: str, timeout: float = 60.0) -> int:
    job.wait_for_files(what, timeout=timeout)
    return int((job.cwd / what).read_text())


def kill(job: Job, *actors: str) -> None:
    job.processes()  # so that what is left of them is known
    for actor in actors:
        os.kill(noted(job, f"pid.{actor}.0"), signal.SIGKILL)


def at_step(job: Job, step: int) -> None:
    job.wait_until(
        lambda: re.search(rf"step +{step}/{STEPS} ", job.out), f"step {step}", timeout=120
    )


def curve(out: Path) -> list[tuple[int, float]]:
    rows = csv.DictReader((out / "curve.csv").read_text().splitlines())
    return [(int(row["step"]), float(row["mean_reward"])) for row in rows]


def assert_learnt(out: Path) -> None:
    (first, warm), *_, (last, learnt) = curve(out)
    assert (first, last) == (0, STEPS)
    assert WARM <= warm < LEARNT < learnt
    assert (out / "curve.png").read_bytes().startswith(b"\x89PNG")


def test_the_example_runs_from_its_own_command_and_the_reward_rises(
    undisturbed: tuple[Path, str],
) -> None:
    out, stdout = undisturbed
    assert re.search(
        (
            r"\[trainer 0\] step 40/40  samples 0\.\d+  mean reward 0\.\d+  [\d,]+ samples/s  0:00 "
            r"left"
        ),
        stdout,
    )
    assert f"{STEPS * 512:,} samples used" in stdout
    assert_learnt(out)


def test_the_reward_rises_on_two_gpus(tmp_path: Path, start: Launch) -> None:
    job = start("--set", "config.steps=20", **standin_env(2))
    assert job.wait(400) == 0, job.describe()
    for role in ("trainer", "rollout"):
        devices = re.findall(rf"{role}.*?the model is on (cpu|cuda:\d)", job.out)
        assert sorted(devices) == ["cuda:0", "cuda:1"]
    (_, before), *_, (_, after) = curve(tmp_path / "out")
    assert WARM <= before < after


def test_all_go_on_after_killed_rollouts_then_a_killed_reward_then_a_killed_trainer(
    tmp_path: Path, start: Launch
) -> None:
    job = start()
    at_step(job, 10)
    # Both: the trainers are soon without samples then, and publish no further version. So the new
    # rollouts have to fetch the current one.
    kill(job, "rollout.0", "rollout.1")
    for rank in (0, 1):
        assert noted(job, f"sampled.rollout.{rank}.1") >= 10
    kill(job, "reward.0")  # and the queue that it serves
    job.wait_for_files("pid.reward.0.1", timeout=60)
    at_step(job, 25)
    assert not (tmp_path / "pid.trainer.0.1").exists()

    # The gang goes on from the last checkpoint.
    kill(job, "trainer.1")
    assert job.wait(150) == 0, job.describe()
    again = re.search(rf"steps ([1-9]\d*) to {STEPS}", job.out)
    assert again is not None
    assert int(again[1]) >= 20
    for actor in ("rollout.0.2", "rollout.1.2", "reward.0.2"):
        assert not (tmp_path / f"pid.{actor}").exists()
    assert noted(job, "sampled.rollout.0.1") > STEPS  # a version of the second gang
    assert_learnt(tmp_path / "out")
    job.assert_nothing_left()
