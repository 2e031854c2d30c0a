"""The stand-in GPU keeps the rules of CUDA and NCCL that other tests rely on."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.gpus import standin_env

PROGRAMS = Path(__file__).parent / "standin_programs"

pytestmark = pytest.mark.timeout(600)


def run(program, gpus):
    """Run a program, and return the lines that it printed."""
    ended = subprocess.run(
        [sys.executable, PROGRAMS / program],
        env=os.environ | standin_env(gpus),
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout.splitlines()


def test_devices_keep_the_rules_of_cuda():
    assert run("devices.py", gpus=4)[-1] == "all rules hold"


def test_groups_keep_the_rules_of_nccl():
    assert run("groups.py", gpus=2)[-1] == "all rules hold"


def test_libraries_train_on_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run("libraries.py", gpus=1)[-1] == "all have trained"


@pytest.mark.parametrize(("gpus", "mask", "found"), [(0, None, 0), (8, None, 8), (2, "1,5", 1)])
def test_the_launcher_counts_its_gpus(gpus, mask, found):
    env = os.environ | standin_env(gpus)
    env.pop("CUDA_VISIBLE_DEVICES", None)
    if mask is not None:
        env["CUDA_VISIBLE_DEVICES"] = mask
    program = "from runtime.plan.hostinfo import count_gpus; print(count_gpus())"
    assert int(subprocess.check_output([sys.executable, "-c", program], env=env)) == found
