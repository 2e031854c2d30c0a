"""Test that calls which need no GPU leave CUDA to a forked child, such as vLLM's engine."""

from pathlib import Path

from tests.support.gpus import standin_env


def test_a_forked_child_can_use_the_gpu_after_calls_that_need_none(launch):
    job = launch("-n", "1", Path(__file__).with_name("fork_program.py"), env=standin_env(1))
    assert job.wait(300) == 0, job.describe()
    assert "passed" in job.out
