"""Tensors on GPUs in calls, queues, broadcasts and batches. The checks are in the programs."""

import json
from pathlib import Path

import pytest

from tests.support.gpus import choose_gpu_count, should_test_with, standin_env

PROGRAMS = Path(__file__).parent / "values_programs"
RANKS_BY_PROGRAM = {
    "wrapped": 2,  # Whatever holds GPU tensors arrives on the CPU.
    "sharded": 2,  # Shards are refused, and replicas arrive whole.
    "pinned_limit": 1,  # A value pins no more than its limit.
    "busy": 2,  # A busy GPU does not stall the loop.
    "threads": 1,  # Generators, callbacks and services run on the rank's GPU.
    "pinning": 1,  # Batches are pinned ahead on the rank's GPU.
    "straight": 1,  # A broadcast goes from the GPU straight into shared memory.
    "futures": 2,  # `put` takes GPU tensors as they are at that moment.
}
ROLE = """
[roles.{name}]
entry = "{folder}/{name}.py"
kind = "elastic"
total = {ranks}
preload = {preload}
restart = {{ max = 0 }}
"""

pytestmark = pytest.mark.timeout(300)


def test_gpu_tensors_travel_in_calls_queues_broadcasts_and_batches(write, launch):
    """Run each program as a role of one job, since the imports cost more than the checks."""
    gpu_count = choose_gpu_count(2, fallback=1)
    ranks_by_program = dict(RANKS_BY_PROGRAM)
    if gpu_count == 1:
        del ranks_by_program["sharded"]  # NCCL needs a GPU for each rank.
    preload = ["torch._dynamo", "pytest"]
    if should_test_with("tensordict"):
        preload.append("tensordict")
    roles = [
        ROLE.format(name=name, folder=PROGRAMS, ranks=ranks, preload=json.dumps(preload))
        for name, ranks in ranks_by_program.items()
    ]
    job = launch("--job", write("job.toml", "".join(roles)), env=standin_env(gpu_count))
    assert job.wait(280) == 0, job.describe()
    assert job.out.count("passed") == sum(ranks_by_program.values()), job.describe()


def test_in_a_ray_program_gpu_tensors_arrive_on_the_gpu(launch):
    # The default preloads would be in vain: transformers imports torchao, which starts CUDA.
    job = launch("--as-ray", "--preload=none", PROGRAMS / "through_ray.py", env=standin_env(2))
    assert job.wait(280) == 0, job.describe()
