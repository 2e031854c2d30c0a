"""The word count is right after a kill, under our launcher and under torchrun."""

import pytest

from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

PROGRAM = ROOT / "examples/word_count/main.py"
RESULT = "each of 80000 words was counted once"


@pytest.mark.timeout(300)
def test_each_word_is_counted_once_through_a_kill(shell):
    launch = "python -m runtime.launch --hosts localhost:3"
    output = shell(f"{launch} --max-restarts 1 {PROGRAM} counts --kill")
    assert_quiet(output)
    assert "resumed after step" in output
    assert RESULT in output

    # torchrun takes over a job that was killed, with another ring.
    shell(f"! {launch} {PROGRAM} more --kill")
    output = shell(f"torchrun --standalone --nproc-per-node 2 {PROGRAM} more")
    assert_quiet(output)
    assert "resumed after step" in output
    assert RESULT in output
