"""Run the GPU paths under torch's CUDA build and NCCL. The programs hold most of the checks."""

import os
import shlex
from pathlib import Path

import pytest

from runtime import CheckpointManager
from tests.support.mock_cuda import mock_cuda_env
from tests.support.mock_cuda.jobs import describe_role, isolate

PROGRAMS = Path(__file__).parent / "programs"
VERSIONS = os.environ.get("RUNTIME_TEST_VERSIONS", "12")
KILLS = os.environ.get("RUNTIME_TEST_KILLS", "3")


@pytest.fixture
def env():
    # No test here waits for a stall, so its time limit is long. A sender's helper imports torch
    # while its first group connects, and on a busy machine that takes longer than the default.
    settings = {"MOCK_CUDA_LAG_S": "0.002", "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "120"}
    return mock_cuda_env(4) | settings


def test_versions_arrive_while_trainers_empty_their_caches_and_engines_die(write, launch, env):
    program = PROGRAMS / "training.py"
    trainers = describe_role("trainer", program, host="first", total=2, kind="elastic")
    engines = describe_role("engine", program, host="second", total=2, restart={"max": int(KILLS)})
    write("job.toml", trainers + engines)
    job = launch("--job", "job.toml", env=env | {"VERSIONS": VERSIONS, "KILLS": KILLS})
    assert job.wait(450) == 0, job.describe()
    assert job.out.count("passed") == 4
    assert job.out.count("killed in a transfer") == int(KILLS), job.describe()
    # A transfer that stalls says so, and is then repeated.
    assert "could not be fetched" not in job.err
    assert "Exception raised from" not in job.err
    job.assert_nothing_left()


def test_values_are_exact_in_calls_checkpoints_tensor_groups_and_peer_replicas(write, launch, env):
    write("job.toml", describe_role("worker", PROGRAMS / "values.py", total=3, kind="elastic"))
    job = launch("--job", "job.toml", env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 3
    assert job.err.count("by NCCL has ended (SIGKILL), so a new one is started") == 1
    assert (CheckpointManager(job.cwd / "held").restore()["stamp"] == 3).all()


def test_weights_go_by_gloo_with_one_warning_if_nccl_cannot_connect(write, launch, env):
    program = PROGRAMS / "failing_nccl.py"
    roles = [describe_role(name, program, host=name) for name in ("trainer", "engine")]
    write("job.toml", "".join(roles))
    # NCCL refuses this only at the end of connecting, when the two members have met.
    job = launch("--job", "job.toml", env=env | {"NCCL_ALGO": "Unknown"})
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2
    assert job.err.count("come by gloo for now") == 1


def test_a_hang_behind_a_collective_names_the_late_rank_although_it_spins(launch, env):
    options = ["--hang-timeout", "8", "--on-hang", "fail", "--shutdown-timeout", "1"]
    job = launch("-n", "2", *options, PROGRAMS / "hanging.py", env=env | {"MOCK_CUDA_SPIN": "1"})
    assert job.wait(300) != 0
    assert "waited for  default-1" in job.err, job.describe()
    assert "all_reduce #" in job.err, job.describe()
    assert "in load_batch" in job.err, job.describe()


def test_the_steps_of_the_check_pass_and_a_slow_rank_is_found(write, launch, env):
    write("job.toml", describe_role("worker", PROGRAMS / "diagnoses.py", total=2, kind="elastic"))
    job = launch("--job", "job.toml", env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2
    assert "was not finalized" not in job.err


def test_tied_workers_form_their_group_on_their_own_gpus(shell, env):
    variables = [f"{name}={value}" for name, value in env.items()]
    command = isolate(["env", *variables, "python", PROGRAMS / "tied_workers.py"])
    assert "passed" in shell(shlex.join(command))


def test_the_step_of_an_aborted_collective_is_neither_held_nor_written(launch, env):
    # Mode 2 aborts as mode 1 does, but lets the ranks live. So no race decides the test.
    env |= {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100"}
    job = launch("-n", "2", PROGRAMS / "aborted.py", env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == 2
    checkpoints = CheckpointManager(job.cwd / "steps")
    assert checkpoints.list_checkpoints_sync() == [2]
    assert checkpoints.restore()["total"].tolist() == [4.0] * 4
