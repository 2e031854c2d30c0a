"""Capture a CUDA graph on a real GPU, while the runtime's threads use that GPU."""

import pytest

from tests.support import group_jobs
from tests.support.gpus import standin_env


@pytest.mark.real_gpus
def test_no_thread_of_the_runtime_ruins_a_capture(write, launch):
    group_jobs.run_capture_beside_transfers(write, launch, standin_env(1))
