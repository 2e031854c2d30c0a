"""The async example trains under our launcher, and resumes under torchrun with another ring."""

import pytest

from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

PROGRAM = ROOT / "examples/parameter_server/train.py"


@pytest.mark.timeout(300)
def test_the_parameter_server_learns_and_resumes(shell):
    output = shell(f"python -m runtime.launch --hosts localhost:3 {PROGRAM}")
    assert_quiet(output)
    assert "step 0: the weights are off by 3.37" in output
    assert "step 100: the weights are off by 0.0" in output

    output = shell(f"torchrun --standalone --nproc-per-node 2 {PROGRAM}")
    assert_quiet(output)
    assert "step 100: the weights are off by 0.0" in output
    assert "step 200: the weights are off by 0.0" in output
