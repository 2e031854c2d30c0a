"""Test side groups and `TensorGroup` on NCCL. The programs hold the checks."""

import os

import pytest

from tests.support import group_jobs
from tests.support.gpus import ROOT, are_gpus_real, choose_gpu_count, standin_env
from tests.support.mock_cuda.jobs import describe_role


@pytest.fixture
def env():
    variables = standin_env(choose_gpu_count(3))
    variables["PYTHONPATH"] += os.pathsep + str(ROOT)
    return variables | {"TEST_DEVICE": "cuda"}


def test_side_groups_move_rounds_and_survive_their_members(write, launch, env):
    group_jobs.run_side_group_checks(write, launch, env)


def test_tensor_groups_move_tensors_between_roles(write, launch, env):
    group_jobs.run_tensor_group_checks(write, launch, env)


def test_shared_gpus_queued_work_and_a_connect_that_hangs(write, launch, env):
    program = group_jobs.PROGRAMS / "nccl_limits.py"
    write("job.toml", f'[roles.t]\nentry = "{program}"\ntotal = 2\n')
    group_jobs.assert_checks_pass(launch("--job", "job.toml", env=env), program)


@pytest.mark.real_gpus
def test_the_refusal_of_a_shared_gpu_is_reported(write, launch):
    # The test above leaves this check out on posed GPUs. Here the GPU does not pose.
    program = group_jobs.PROGRAMS / "nccl_limits.py"
    write("job.toml", f'[roles.t]\nentry = "{program}"\ntotal = 2\n')
    check = "check_a_refusal_of_nccl_is_reported"
    job = launch("--job", "job.toml", env=standin_env(1) | {"ONLY_CHECK": check})
    assert job.wait(300) == 0, job.describe()
    assert job.out.count(f"passed {check}") == 2, job.describe()


def test_values_are_exact_although_the_chunk_sizes_of_nccl_differ(write, launch, env):
    # With a host of its own for each role, NCCL uses its network. Only real GPUs then show whether
    # its kernel treats chunks of different sizes as the emulated one does.
    program = group_jobs.PROGRAMS / "unlike_members.py"
    trainer = describe_role("trainer", program, host="first")
    half = {"accelerator": 0.5}
    other_chunks = {"NCCL_P2P_NET_CHUNKSIZE": "524288"}
    engine = describe_role("engine", program, host="second", env=other_chunks, resource=half)
    harmless = {"NCCL_CUMEM_ENABLE": "0", "NCCL_BUFFSIZE": "8388608"}
    sglang = describe_role("sglang", program, host="third", env=harmless, resource=half)
    write("job.toml", trainer + engine + sglang)
    env |= {"RECEIVERS": "engine sglang", "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "120"}
    job = launch("--job", "job.toml", env=env)

    assert job.wait(300) == 0, job.describe()
    backend = "gloo" if are_gpus_real() else "NCCL"  # The stand-in ignores NCCL's settings.
    assert f"engine: weights by {backend}, tensors by {backend}" in job.out, job.describe()
    assert "sglang: weights by NCCL, tensors by NCCL" in job.out, job.describe()


def test_an_engine_that_waits_holds_up_no_other(write, launch, env):
    # Only real GPUs show whether a kernel of NCCL that waits holds up those on other streams.
    write("job.toml", group_jobs.describe_waiting_engine(engine_count=3))
    job = launch("--job", "job.toml", env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("updated by NCCL") == 4, job.describe()
