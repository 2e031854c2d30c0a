"""The manual's fragments for the best step, the evaluator and sweeps, run as they are printed."""

import contextlib
import math
import textwrap

import pytest

from runtime import CheckpointError, CheckpointManager
from tests.examples.pages import list_blocks
from tests.support.quiet import assert_quiet

TRAINER = """
def train():
    checkpoints = runtime.CheckpointManager("checkpoints", keep_last_n=1)
    state = {{"best_score": -math.inf, "best_step": None, "former_best": None}}
    for step, score in enumerate([1, 2, 9, 3, 4], start=1):
        state["model"] = [score]
{recipe}
        while runtime.kv.get("score") != score:
            time.sleep(0.02)
        runtime.barrier("scored")
    checkpoints.wait_sync()
    runtime.kv.put("trained", True)


def build_model():
    return [0]


def compute_score(model):
    runtime.kv.put("score", model[0])
    return model[0]
"""
JOB = """
[roles.trainer]
entry = "mine:train"
total = 2

[roles.evaluator]
entry = "mine:evaluate"
"""
TRIAL = """
import torch
import torch.distributed as dist

import runtime


class Trial:
    @runtime.rpc
    def train(self, lr):
        if lr > 1 and dist.get_rank() == 1:
            raise OverflowError("diverged")
        dist.all_reduce(torch.ones(1))
        return lr
"""


def find_fragment(page, words):
    (fragment,) = [code for _, code in list_blocks(page) if words in code]
    return fragment


def test_the_trainers_and_the_evaluator_each_keep_one_best_step(write, shell, tmp_path):
    recipe = textwrap.indent(find_fragment("checkpoints.md", "keep=is_best"), " " * 8)
    evaluator = find_fragment("checkpoints.md", "def evaluate")
    write("mine.py", evaluator + TRAINER.format(recipe=recipe))
    write("job.toml", JOB)
    output = shell("peer-runtime launch --job job.toml")
    assert_quiet(output)
    assert output.count("has the score") == 5
    assert CheckpointManager(tmp_path / "checkpoints").list_checkpoints_sync() == [3, 5]
    best = CheckpointManager(tmp_path / "checkpoints", name="best")
    assert best.list_checkpoints_sync() == [3]
    assert best.restore() == {"model": [9], "score": 9}


def test_the_best_step_outlives_a_second_and_a_failed_save(tmp_path):
    recipe = find_fragment("checkpoints.md", "keep=is_best")
    checkpoints = CheckpointManager(tmp_path, keep_last_n=1)
    state = {"best_score": -math.inf, "best_step": None, "former_best": None}

    def save(step, score):
        names = {"checkpoints": checkpoints, "state": state, "contextlib": contextlib}
        exec(recipe, names | {"step": step, "score": score})

    save(1, score=5)
    save(1, score=6)
    checkpoints.wait_sync()
    # A folder in the place of the manifest makes the next save fail.
    (tmp_path / "checkpoint-2.manifest.json" / "x").mkdir(parents=True)
    with pytest.raises(CheckpointError):
        save(2, score=9)
    assert checkpoints.restore(step=1)["best_score"] == 6


def test_a_trial_of_a_sweep_fails_alone(write, shell):
    recipe = find_fragment("developing.md", "def run_trial")
    write("sweep.py", f"{TRIAL}\n{recipe}\nprint('losses', losses)")
    output = shell("python sweep.py")
    assert_quiet(output)
    assert "high failed: OverflowError: diverged" in output
    assert "losses [0.01, None]" in output
