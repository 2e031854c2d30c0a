"""Capture a CUDA graph with torch's real code, while the runtime's threads use the GPU."""

from tests.support import group_jobs
from tests.support.mock_cuda import mock_cuda_env


def test_no_thread_of_the_runtime_ruins_a_capture(write, launch):
    group_jobs.run_capture_beside_transfers(write, launch, mock_cuda_env(1))
