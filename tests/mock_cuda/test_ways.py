"""Run the cheapest ways of sending weights. `tests/by_hand/nccl/check_ways.py` runs them all."""

from tests.by_hand.nccl.check_ways import assert_passed, describe_job
from tests.support.mock_cuda import mock_cuda_env


def test_the_copy_of_a_host_stays_exact_when_its_writer_dies(write, launch):
    engine_counts = {"host": 2, "changes": 2}
    description = describe_job(
        engine_counts, trainer_count=1, versions=5, kills="engine", has_test_hosts=False
    )
    write("job.toml", description)
    job = launch("--job", "job.toml", env=mock_cuda_env(5))
    assert_passed(job, engine_counts, trainer_count=1, kill_count=2)
    job.assert_nothing_left()
