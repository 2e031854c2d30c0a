"""Saves, weights and calls are exact while the GPU lags behind. The checks are in the programs."""

import os
from pathlib import Path

import pytest

from tests.support.gpus import are_gpus_real, standin_env
from tests.support.mock_cuda.jobs import describe_role

PROGRAMS = Path(__file__).parent / "exact_programs"

SAVE_CHECKS = [
    "check_a_change_on_another_stream",
    "check_a_save_on_a_side_stream",
    "check_the_deterministic_mode",
    "check_memory_that_is_freed_and_used_again",
    "check_a_step_that_needs_all_memory",
    "check_layouts_and_dtypes",
    "check_fused_adamw",
    "check_capturable_adamw",
]
WEIGHT_CHECKS = [
    "check_steps_before_and_after_a_publish",
    "check_the_columns_of_a_tensor_parallel_rank",
    "check_a_queued_forward",
    "check_arguments_and_results_of_calls",
]


def assert_all_pass(job, check_count):
    assert job.wait(300) == 0, job.describe()
    assert "FAILED" not in job.err, job.describe()
    assert job.out.count("passed") == check_count, job.describe()


def test_saves_are_exact(launch):
    checks = list(SAVE_CHECKS)
    if are_gpus_real():
        checks.append("check_a_step_that_is_a_cuda_graph")
    job = launch("-n", "1", PROGRAMS / "saves.py", *checks, env=standin_env(1))
    assert_all_pass(job, check_count=2 * len(checks))


@pytest.mark.parametrize(
    ("checks", "variables"),
    [
        pytest.param(WEIGHT_CHECKS, {}, id="streams"),
        pytest.param(
            [*WEIGHT_CHECKS, "check_a_queued_cuda_graph"],
            {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"},
            id="expandable segments",
            marks=pytest.mark.real_gpus,
        ),
        pytest.param(
            [
                "check_a_queued_forward",
                "check_a_queued_cuda_graph",
                "check_a_queued_compiled_forward",
            ],
            # Otherwise the compiler would start a process for each core.
            {"TORCHINDUCTOR_COMPILE_THREADS": "1"},
            id="graphs",
            marks=pytest.mark.real_gpus,
        ),
    ],
)
def test_weights_and_calls_are_exact(write, launch, checks, variables):
    half = {"accelerator": 0.5}
    trainer = describe_role("trainer", "weights:train", resource=half, restart={"max": 1})
    engine = describe_role("engine", "weights:Engine", resource=half, driver=False)
    write("job.toml", trainer + engine)
    env = standin_env(1) | variables | {"CHECKS": " ".join(checks)}
    env["PYTHONPATH"] += os.pathsep + str(PROGRAMS)
    job = launch("--job", "job.toml", env=env)
    # The restarted trainer adds two checks.
    assert_all_pass(job, check_count=len(checks) + 2)
