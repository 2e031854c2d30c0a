"""A batch script's shell keeps the scheduler's signals, unless it is told otherwise."""

import pytest


@pytest.mark.parametrize(
    ("prefix", "is_warned"), [("", True), ("exec ", False), ("trap : USR1; ", False)]
)
def test_a_shell_that_keeps_signals_is_named(write, shell, prefix, is_warned):
    write("train.py", "")
    write("job1/slurm_script", f"{prefix}peer-runtime launch --dry-run train.py\necho done")
    assert ("write `exec`" in shell("bash job1/slurm_script")) == is_warned
