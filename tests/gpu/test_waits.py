"""The runtime waits for the GPU wherever it must. The checks are in the program."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.gpus import choose_gpu_count, standin_env

PROGRAM = Path(__file__).parent / "standin_programs" / "waits.py"
CHECKS = re.findall(r"^def (check_\w+)", PROGRAM.read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def outcomes():
    """Run all checks at once, since importing torch takes longer than they do."""
    env = os.environ | standin_env(choose_gpu_count(2, fallback=1))
    # A race fails its own check. In the file of races it would fail the first test too.
    env["PYTHON_STANDIN_RACES"] = os.devnull
    return json.loads(subprocess.check_output([sys.executable, PROGRAM], env=env))


@pytest.mark.xdist_group("waits")
@pytest.mark.parametrize("check", CHECKS)
def test_the_runtime_waits(outcomes, check):
    exit_code, errors = outcomes[check]
    assert exit_code == 0, errors
