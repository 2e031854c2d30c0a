"""DTensors of random meshes, placements and stages come back bit for bit, or are refused."""

import json
import subprocess
import sys

import pytest

from tests.support.job import ROOT


@pytest.mark.timeout(600)
def test_any_layout_is_restored_in_any_other_or_refused():
    command = [sys.executable, "-m", "tests.integration.checkpoint.resharding_program", "0", "16"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    outcomes = json.loads(ended.stdout)
    assert outcomes["equal"] > outcomes["refused"] > 0
    assert outcomes["not committed"] > 0
