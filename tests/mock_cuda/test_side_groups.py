"""Move tensors through the real NCCL between members that differ, or that die."""

from pathlib import Path

import pytest

from tests.support import group_jobs
from tests.support.mock_cuda import mock_cuda_env
from tests.support.mock_cuda.jobs import describe_role

PROGRAMS = Path(__file__).parent / "programs"


@pytest.fixture
def env():
    # On a busy machine, connecting can exceed the default limit.
    return mock_cuda_env(4) | {"RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "120"}


def test_values_are_exact_whatever_the_settings_and_nccl_stays_where_it_works(write, launch, env):
    program = group_jobs.PROGRAMS / "unlike_members.py"
    sglang = {"NCCL_CUMEM_ENABLE": "0"}
    roles = [
        describe_role("trainer", program, host="first"),
        describe_role("chunks", program, host="second", env={"NCCL_P2P_NET_CHUNKSIZE": "524288"}),
        describe_role("far", program, host="third", env=sglang | {"NCCL_BUFFSIZE": "8388608"}),
        describe_role("near", program, host="first", env=sglang),
    ]
    write("job.toml", "".join(roles))
    job = launch("--job", "job.toml", env=env | {"RECEIVERS": "chunks far near"})

    assert job.wait(300) == 0, job.describe()
    assert "chunks: weights by gloo, tensors by gloo" in job.out
    assert "far: weights by NCCL, tensors by NCCL" in job.out
    assert "near: weights by shared memory, tensors by gloo" in job.out
    assert job.err.count("NCCL_P2P_NET_CHUNKSIZE=524288 only in chunks-0") == 2, job.describe()
    assert job.err.count("near has NCCL_CUMEM_ENABLE=0") == 1, job.describe()
    assert job.err.count(" warning ") == 3, job.describe()
    assert "Exception raised from" not in job.err, job.describe()


def test_nccl_returns_after_a_passing_failure_and_serves_an_offloaded_model(write, launch, env):
    program = PROGRAMS / "returning_nccl.py"
    roles = [describe_role(name, program, host=name) for name in ("trainer", "engine")]
    write("job.toml", "".join(roles))
    env |= {"RUNTIME_WEIGHTS_BACKEND": "nccl"}
    job = launch("--job", "job.toml", env=env, shm_size="256m")

    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2
    assert job.err.count(" warning ") == 1, job.describe()
    assert "No space left on device" in job.err


def test_a_sender_raises_no_alarm_and_floods_no_log_when_its_receiver_dies(write, launch, env):
    program = PROGRAMS / "dying_student.py"
    teacher = describe_role("teacher", program, host="first")
    student = describe_role("student", program, host="second", restart={"max": 2})
    write("job.toml", teacher + student)
    job = launch("--job", "job.toml", env=env | {"NCCL_DEBUG": "WARN"})

    assert job.wait(300) == 0, job.describe()
    output = job.out + job.err
    assert len(output.splitlines()) < 100, output[:10_000]
    assert output.count("passed") == 2
    for alarm in ("entire process down", "Exception raised from", "by gloo"):
        assert alarm not in output, job.describe()
