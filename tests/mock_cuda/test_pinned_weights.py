"""Copy weights from a sender's pinned memory under torch's real CUDA code."""

from pathlib import Path

from tests.support.mock_cuda import mock_cuda_env

PROGRAM = Path(__file__).parent / "programs" / "pinned_weights.py"


def test_queued_copies_have_ended_before_their_source_is_reused(launch):
    env = mock_cuda_env(2) | {"MOCK_CUDA_LAG_S": "0.01"}
    job = launch("-n", "2", "--preload", "torch", PROGRAM, env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2
    assert "cannot pin" not in job.err
