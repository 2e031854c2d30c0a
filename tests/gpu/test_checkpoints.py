"""Checkpoints on GPUs: pinned copies, the devices of restored tensors, and GPU memory."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from runtime import CheckpointManager
from tests.support.gpus import choose_gpu_count, need_standin, standin_env
from tests.support.programs import SHARE_TORCH

PROGRAM = Path(__file__).with_name("checkpoint_checks.py")
CHECKS = re.findall(r"^def (check_\w+)", PROGRAM.read_text(), re.MULTILINE)

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def failures():
    """Run all checks in one process, since importing torch takes longer than most of them."""
    env = os.environ | standin_env(choose_gpu_count(2, fallback=1))
    ended = subprocess.run([sys.executable, PROGRAM], env=env, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.xdist_group("checkpoint_checks")
@pytest.mark.parametrize("check", CHECKS)
def test_one_process(failures, check):
    if check == "check_a_save_waits_once_for_each_gpu_after_its_copies":
        need_standin("which counts the copied bytes")
    assert not failures[check], failures[check]


def test_ddp_and_fsdp2_resume_bit_for_bit_within_their_memory(launch, tmp_path):
    job = launch(*SHARE_TORCH, "-n", "2", PROGRAM, tmp_path / "checkpoints", env=standin_env(2))
    assert job.wait(500) == 0, job.describe()
    assert "resumed on cuda:0" in job.out
    assert "resumed on cuda:1" in job.out
    assert (CheckpointManager(tmp_path / "checkpoints", name="held").restore() == 4).all()
