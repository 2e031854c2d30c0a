"""Jobs of a user who is not root, and whose processes have few descriptors or threads."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.needs import need

PROGRAMS = Path(__file__).parent / "limits_programs"

pytestmark = pytest.mark.timeout(300)


def as_ordinary_user() -> str:
    """Return the words that run a command without root's exemption from the limits."""
    if os.geteuid() != 0:
        return ""
    need(shutil.which("setpriv"), "setpriv")
    # Descriptors on their way are counted for each user, so tests that run at once need their own.
    user = 100_000 + os.getpid()
    # The interpreter and the checkout may lie in root's home.
    access = "--inh-caps=+dac_override --ambient-caps=+dac_override"
    return f"setpriv --reuid={user} --regid={user} --clear-groups {access}"


def test_a_job_passes_data_and_saves_with_256_descriptors(shell):
    launch = "python -B -m runtime.launch -n 3 --max-restarts 0"
    shell(
        f"""
        ulimit -n 256
        {as_ordinary_user()} {launch} {PROGRAMS / "ordinary.py"} checkpoints
        """,
        timeout=280,
    )


def test_a_request_that_meets_a_limit_fails_and_names_it(launch):
    job = launch("-n", "3", "--max-restarts", "0", PROGRAMS / "exhausted.py", "checkpoints")
    assert job.wait(280) == 0, job.describe()


def test_a_job_raises_its_soft_limit_and_keeps_no_files_of_ended_processes(shell):
    launch = "python -B -m runtime.launch -n 6 --max-restarts 2"
    shell(f"ulimit -Sn 40; {launch} {PROGRAMS / 'restarted.py'}", timeout=280)


def test_a_job_that_does_not_fit_the_hard_limit_names_it(shell):
    output = shell("ulimit -n 64; python -B -m runtime.launch -n 20 --no-python true 2>&1 || true")
    assert "Too many open files: raise the hard limit of `ulimit -n`" in output
    assert "output is missing" not in output
