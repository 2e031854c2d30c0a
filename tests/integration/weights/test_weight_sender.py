"""Senders of weights in a job on two pretended hosts. The checks are in `weight_sender_program`."""

from tests.support.programs import SHARE_TORCH

PROGRAM = "tests.integration.weights.weight_sender_program"

JOB = f"""
[roles.trainer]
entry = "{PROGRAM}:Worker"
kind = "elastic"
nnodes = 1
nproc_per_node = 2
driver = false
restart = {{ policy = "never" }}

[roles.rollout]
entry = "{PROGRAM}:Worker"
total = 2
driver = false
restart = true

[roles.early]
entry = "{PROGRAM}:publish_and_return"
total = 2

[roles.driver]
entry = "{PROGRAM}:drive"
"""


def test_senders_in_roles(write, launch, tmp_path):
    write("job.toml", JOB)
    env = {
        "PRETENDED_HOSTS": "h1:3,h2:4",
        "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "600",
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor"),
    }
    job = launch(*SHARE_TORCH, "--job", "job.toml", env=env, program="tests.support.several")
    assert job.wait(240) == 0, job.describe()
    assert "all checks have passed" in job.out
    assert "Traceback" not in job.err
    job.assert_nothing_left()
