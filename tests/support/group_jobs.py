"""Run the programs of `group_programs/`, which the tests on the CPU and on GPUs share."""

import re
from pathlib import Path

PROGRAMS = Path(__file__).parent / "group_programs"


def run_side_group_checks(write, launch, env):
    """Run `side_groups.py`, and assert that all its checks have passed."""
    program = PROGRAMS / "side_groups.py"
    write("job.toml", f'[roles.t]\nentry = "{program}"\ntotal = 3\n')
    job = launch("--job", "job.toml", env=env)
    assert_checks_pass(job, program)


def run_tensor_group_checks(write, launch, env):
    """Run `tensor_groups.py`, and assert that all its checks have passed."""
    program = PROGRAMS / "tensor_groups.py"
    roles = f'[roles.teacher]\nentry = "{program}"\n'
    roles += f'[roles.student]\nentry = "{program}"\ntotal = 2\n'
    write("job.toml", roles)
    assert_checks_pass(launch("--job", "job.toml", env=env), program)


def assert_checks_pass(job, program):
    """Assert that the job ends well, and has reported each `check_` function of `program`."""
    assert job.wait(170) == 0, job.describe()
    checks = re.findall(r"^def (check_\w+)", program.read_text(), re.MULTILINE)
    assert set(re.findall(r"passed (check_\w+)", job.out)) == set(checks), job.describe()
    assert "Traceback" not in job.err, job.describe()
