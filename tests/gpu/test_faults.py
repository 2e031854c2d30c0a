"""Training on GPUs loses no saved step to a kill, a failed kernel or a hang."""

import re
import signal
from pathlib import Path

import pytest

from runtime import CheckpointManager
from tests.support.gpus import standin_env
from tests.support.programs import SHARE_TORCH

PROGRAMS = Path(__file__).parent / "fault_programs"
TRAINING = PROGRAMS / "training.py"
# A rank that waits for the GPU runs no handler of a signal, so it ends only at this limit.
QUICK_SHUTDOWN = ("--shutdown-timeout", "2")


def test_each_restart_finds_a_whole_step_and_a_failed_kernel_stores_nothing(launch, tmp_path):
    ways = [
        "die_during_the_copy",
        "die_with_forked_loaders",
        "run_out_of_memory",
        "fail_in_a_kernel",
    ]
    options = ["-n", "1", "--max-restarts", str(len(ways) - 1)]
    job = launch(*options, PROGRAMS / "killed_saves.py", *ways, env=standin_env(1))
    assert job.wait(300) != 0, job.describe()
    assert re.findall(r"resumed after (\w+)", job.out) == ways[:-1], job.describe()
    assert "out of memory" in job.err, job.describe()
    assert "device-side assert" in job.err, job.describe()

    (last_good_step,) = map(int, re.findall(r"the last good step is (\d+)", job.out))
    stored = CheckpointManager(tmp_path / "checkpoints").restore()
    assert stored["step"] == last_good_step, job.describe()
    assert all((weight == last_good_step).all() for weight in stored["weights"])


def test_ctrl_c_during_a_long_kernel_stores_the_last_step(launch, tmp_path):
    job = launch("-n", "1", *QUICK_SHUTDOWN, PROGRAMS / "long_kernel.py", env=standin_env(1))
    job.wait_for_text("the kernel is queued", timeout=200)
    job.signal(signal.SIGINT)
    assert job.wait(200) == 130, job.describe()
    assert (CheckpointManager(tmp_path / "checkpoints").restore() == 3).all()


def assert_training_passes(job, rank_count, restored_steps):
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("passed") == rank_count, job.describe()
    starts = re.findall(r"starts after step (\d+)", job.out)
    assert [int(step) for step in starts] == restored_steps, job.describe()


def train_with_faults(launch, faults, *options, **variables):
    """Train on two ranks with one fault in each attempt, and return the job that has passed."""
    restarts = ("--max-restarts", str(len(faults)))
    launcher = ("-n", "2", *SHARE_TORCH, *QUICK_SHUTDOWN, *restarts, *options)
    job = launch(*launcher, TRAINING, "8", *faults, env=standin_env(2) | variables)
    # Each attempt saves two steps before its fault.
    restored_steps = [2 * attempt for attempt in range(len(faults) + 1)]
    assert_training_passes(job, rank_count=2, restored_steps=restored_steps)
    return job


def test_ddp_and_fsdp2_resume_after_a_kill_and_a_bad_token_and_then_on_three_ranks(launch):
    job = train_with_faults(launch, ["kill", "bad_token"])
    assert "device-side assert" in job.err, job.describe()

    job = launch("-n", "3", *SHARE_TORCH, TRAINING, "10", env=standin_env(3))
    assert_training_passes(job, rank_count=3, restored_steps=[8])


@pytest.mark.real_gpus
@pytest.mark.parametrize("fault", ["long_kernel", "freeze"])
def test_a_rank_for_which_a_kernel_of_nccl_waits_is_named_and_restarted(launch, fault):
    job = train_with_faults(launch, [fault], "--hang-timeout", "10", "--on-hang", "restart")
    assert "default-1 is killed (--on-hang restart)" in job.err, job.describe()


@pytest.mark.real_gpus
def test_the_step_that_the_watchdog_of_nccl_aborts_is_redone(launch):
    # By default, torch waits a minute for its flight recorder before it ends the process.
    job = train_with_faults(launch, ["watchdog"], TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="100")
    assert "Watchdog caught collective operation timeout" in job.err, job.describe()
