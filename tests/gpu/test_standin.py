"""The stand-in GPU keeps the rules of CUDA and NCCL that other tests rely on."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.gpus import are_gpus_real, standin_env
from tests.support.stream_races import take_races

PROGRAMS = Path(__file__).parent / "standin_programs"
CHECK_NAME = re.compile(r"^def (check_\w+)", re.MULTILINE)
FAILURE_CHECKS = CHECK_NAME.findall((PROGRAMS / "failures.py").read_text())
STREAM_CHECKS = CHECK_NAME.findall((PROGRAMS / "streams.py").read_text())
RACES = [check for check in STREAM_CHECKS if check.startswith("check_race_")]

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(are_gpus_real(), reason="tests the stand-in itself"),
]


def run(program, gpus, **variables):
    """Run a program, and return the lines that it printed."""
    ended = subprocess.run(
        [sys.executable, PROGRAMS / program],
        env=os.environ | standin_env(gpus) | variables,
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout.splitlines()


def test_devices_keep_the_rules_of_cuda():
    assert run("devices.py", gpus=4)[-1] == "all rules hold"


def test_groups_keep_the_rules_of_nccl():
    assert run("groups.py", gpus=2)[-1] == "all rules hold"


@pytest.fixture(scope="module")
def failure_checks():
    return json.loads(run("failures.py", gpus=2, PYTHON_STANDIN_GPU_BYTES=str(64 << 20))[-1])


@pytest.mark.parametrize("check", FAILURE_CHECKS)
def test_bad_indices_and_a_lack_of_memory_fail_as_in_cuda(failure_checks, check):
    exit_code, errors = failure_checks[check]
    assert exit_code == 0, errors


@pytest.fixture(scope="module")
def stream_checks():
    """Return the outcome of each check of streams, and the races that would fail a test."""
    outcomes = json.loads(run("streams.py", gpus=2)[-1])
    return outcomes, take_races()


@pytest.mark.parametrize("check", [check for check in STREAM_CHECKS if check not in RACES])
def test_streams_keep_the_rules_of_cuda(stream_checks, check):
    outcomes, _ = stream_checks
    exit_code, errors = outcomes[check]
    assert exit_code == 0, errors


@pytest.mark.parametrize("check", RACES)
def test_a_race_ends_its_process_and_is_reported_to_the_test(stream_checks, check):
    outcomes, reported_races = stream_checks
    exit_code, errors = outcomes[check]
    assert exit_code == -signal.SIGABRT, errors
    assert errors.splitlines()[0] in reported_races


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
