"""The manual's recipes for roles that share GPUs, run as printed on stand-in GPUs.

`turns_programs/` has an imitation of vLLM, and checks that the roles never use a GPU together.
"""

import os
import re
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.examples.pages import find_fragment, list_blocks, walk_page
from tests.examples.running import INSTALLED_PRELOAD, find_worker, kill_worker, run_program
from tests.support.gpus import export_standin, standin_env
from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

PROGRAMS = Path(__file__).with_name("turns_programs")
WAIT_S = 240
STEPS = 5


@pytest.mark.timeout(900)
def test_turns_give_the_same_weights_through_kills_in_both_phases(launch, write, shell, tmp_path):
    def start():
        settings = [
            "config.model=model",
            f"config.steps={STEPS}",
            "roles.trainer.entry=checked_trainer:train",
            "roles.trainer.total=2",
            "roles.rollout.total=2",
        ]
        options = [
            "--job",
            "turns.toml",
            "--preload",
            f"{INSTALLED_PRELOAD},torch.distributed.fsdp",
        ]
        for setting in settings:
            options += ["--set", setting]
        env = standin_env(2)
        env["PYTHONPATH"] = os.pathsep.join([str(PROGRAMS), env["PYTHONPATH"], str(ROOT)])
        return launch(*options, env=env)

    def finish():
        assert job.wait(WAIT_S) == 0, job.describe()
        assert not (tmp_path / "overflow").exists(), job.describe()
        shutil.rmtree(tmp_path / "checkpoints")
        return [(tmp_path / f"weights-{STEPS}-{rank}").read_text() for rank in range(2)]

    @contextmanager
    def paused_at(moment):
        job.wait_for_files(f"held-{moment}", timeout=WAIT_S)
        yield
        (tmp_path / f"hold-{moment}").unlink()

    assert not list(walk_page("taking-turns.md", write))
    run_program("make_model.py", tmp_path / "model")
    job = start()
    undisturbed = finish()
    assert_quiet(job.err)

    for moment in ("train-1", "generate-2", "train-2", "train-3", "generate-5"):
        (tmp_path / f"hold-{moment}").touch()
    job = start()
    with paused_at("train-1"):
        kill_worker(job, "rollout-0")
    with paused_at("generate-2"):
        kill_worker(job, "rollout-1")
    with paused_at("train-2"):
        kill_worker(job, "trainer-0")
    with paused_at("train-3"):
        engines = [find_worker(job, f"rollout-{rank}") for rank in range(2)]
        (tmp_path / "hold-update").touch()
    # The update then waits for a new version, and the new trainers wait for the engine to sleep.
    with paused_at("update"):
        kill_worker(job, "trainer-1")
        job.wait_for_text("of trainer, attempt 2", timeout=WAIT_S)
    with paused_at("generate-5"):
        places = f"HOME={job.home} RUNTIME_TMPDIR={job.runtime_dir}"
        shell(f"{places} peer-runtime restart trainer", timeout=WAIT_S)
        assert [find_worker(job, f"rollout-{rank}") for rank in range(2)] == engines
    assert finish() == undisturbed


SHOWING_GPUS = """
import os

import runtime

def train():
    mask = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    print("has", mask[int(os.environ["LOCAL_RANK"])])

def generate():
{selecting}
    print("has", os.environ["CUDA_VISIBLE_DEVICES"])

if __name__ == "__main__":
    train()
"""


@pytest.mark.parametrize("mask", [None, "7,6,5,4,3,2,1,0"])
def test_an_engine_with_tensor_parallelism_has_the_gpus_of_its_trainers(write, shell, mask):
    [job_file] = [text for _, text in list_blocks("launching.md") if "per_group = 4" in text]
    selecting = re.sub(r"(?m)^", "    ", find_fragment("launching.md", "local_rank"))
    write("showing.py", SHOWING_GPUS.format(selecting=selecting))
    job_file = job_file.replace("trainer:train", "showing.py")
    job_file = job_file.replace("rollout:Rollout", "showing:generate")
    write("job.toml", job_file.replace("driver = false", ""))
    variables = export_standin(8) + (f"CUDA_VISIBLE_DEVICES={mask} " if mask else "")
    output = shell(variables + "peer-runtime launch --job job.toml")

    gpus = dict(re.findall(r"\[(\w+ \d)\] has (\S+)", output))
    for engine in range(2):
        trainers = [gpus[f"trainer {rank}"] for rank in range(4 * engine, 4 * engine + 4)]
        assert gpus[f"rollout {engine}"] == ",".join(trainers)
