"""Give each job of this folder a network of its own, since NCCL listens on all interfaces."""

import pytest

from tests.support.mock_cuda.jobs import IsolatedJob


@pytest.fixture
def launch(tmp_path):
    """Provide the `launch` of the other folders, whose jobs also take `shm_size`."""
    jobs = []

    def launch(*options, **settings):
        jobs.append(IsolatedJob(options, cwd=tmp_path, **settings))
        return jobs[-1]

    yield launch
    for job in jobs:
        job.close()
