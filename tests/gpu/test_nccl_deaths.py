"""Transfers by NCCL survive a death at either end. Only real GPUs show that its kernels abort."""

from pathlib import Path

import pytest

from tests.by_hand.nccl.check_ways import assert_passed, describe_job
from tests.support.gpus import ROOT, standin_env
from tests.support.mock_cuda.jobs import describe_role

BUSY_LOADER = Path(__file__).parent / "fault_programs" / "busy_loader.py"
DYING_STUDENT = ROOT / "tests" / "mock_cuda" / "programs" / "dying_student.py"

pytestmark = pytest.mark.real_gpus


def test_weights_are_exact_while_engines_and_the_trainer_die(write, launch):
    engine_counts = {"each": 1, "host": 2}
    description = describe_job(
        engine_counts, trainer_count=1, versions=7, kills="engine trainer", has_test_hosts=False
    )
    write("job.toml", description)
    job = launch("--job", "job.toml", env=standin_env(4))
    assert_passed(job, engine_counts, trainer_count=1, kill_count=3)


def test_a_sender_goes_on_when_its_receiver_dies_in_the_middle_of_a_tensor(write, launch):
    teacher = describe_role("teacher", DYING_STUDENT, host="first")
    student = describe_role("student", DYING_STUDENT, host="second", restart={"max": 2})
    write("job.toml", teacher + student)
    job = launch("--job", "job.toml", env=standin_env(2))
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2, job.describe()
    assert "by gloo" not in job.err, job.describe()


@pytest.mark.parametrize("waiting_call", ["empty_cache", "load_kernel"])
def test_an_engine_whose_loader_waits_for_the_gpu_outlives_its_trainer(write, launch, waiting_call):
    trainer = describe_role("trainer", BUSY_LOADER, host="first", restart={"max": 1})
    engine = describe_role("engine", BUSY_LOADER, host="second")
    write("job.toml", trainer + engine)
    env = standin_env(2) | {"WAITING_CALL": waiting_call}
    # At this limit, the launcher prints where each worker stands.
    job = launch("--timeout", "75", "--shutdown-timeout", "2", "--job", "job.toml", env=env)
    assert job.wait(300) == 0, job.describe()
    assert "updated to version 2 by NCCL" in job.out, job.describe()
