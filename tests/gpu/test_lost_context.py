"""A kernel's failed assertion ends its worker. The checks are in `lost_context_program.py`."""

from pathlib import Path

import pytest

from tests.support.gpus import standin_env

PROGRAM = Path(__file__).with_name("lost_context_program.py")
JOB = """
[roles.scorer]
entry = "lost_context_program:Scorer"
total = 2
driver = false
preload = ["torch"]
resource = {{ accelerator = 0.4 }}
restart = true

[roles.caller]
entry = "lost_context_program:{check}"
preload = ["torch"]
"""

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(autouse=True)
def program(write):
    return write(PROGRAM.name, PROGRAM.read_text())


@pytest.fixture
def run_beside_scorers(write, launch):
    def run(check):
        job = launch("--job", write("job.toml", JOB.format(check=check)), env=standin_env(1))
        job.wait(280)
        return job

    return run


def count_deaths(folder):
    return len((folder / "bad calls").read_text())


def test_a_service_restarts_after_a_bad_token_but_not_for_lack_of_memory(run_beside_scorers):
    job = run_beside_scorers("check_service")
    assert job.wait() == 0, job.describe()


def test_rollouts_skip_a_bad_prompt_after_three_deaths(run_beside_scorers, tmp_path):
    job = run_beside_scorers("check_rollouts")
    assert job.wait() == 0, job.describe()
    assert count_deaths(tmp_path) == 3
    assert "the prompt 1000 (position 5 of epoch 0) is skipped" in job.err, job.describe()


def test_a_map_ends_with_the_name_of_a_bad_input_after_three_deaths(run_beside_scorers, tmp_path):
    job = run_beside_scorers("map_tokens")
    assert job.wait() == 1, job.describe()
    assert count_deaths(tmp_path) == 3
    assert sum(len(part.read_text().splitlines()) for part in tmp_path.glob("out/*.jsonl")) == 19
    summary = job.err[job.err.rindex("══ job") :]
    assert "first      caller rank 0" in summary
    assert "index 5" in summary
    assert "device-side assert" in summary


def test_the_caller_of_a_worker_group_gets_the_message_of_cuda(launch, program):
    job = launch("--preload=torch", program, "check_group", env=standin_env(1))
    assert job.wait(280) == 0, job.describe()


def test_ray_actors_and_tasks_get_new_processes(launch, program):
    job = launch("--as-ray", "--preload=torch", program, "check_ray", env=standin_env(1))
    assert job.wait(280) == 0, job.describe()
