"""What is handed over arrives as it was, though both sides change it at once: random programs of
calls, results, streams, queue items and broadcasts, by each way that they can take.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.job import ROOT, Job

LONG = "RUNTIME_TEST_HANDOVERS"
PROGRAM = "tests.support.handover_program"
SEVERAL = "tests.support.several"


@pytest.mark.parametrize(
    ("options", "program"),
    [
        pytest.param([], "runtime.launch", id="shared memory"),
        pytest.param(["--arena", "4MiB"], "runtime.launch", id="shared memory that is full"),
        pytest.param(["--arena", "0"], "runtime.launch", id="unix sockets"),
        pytest.param([], SEVERAL, id="zeromq between hosts"),
    ],
)
def test_every_value_arrives_as_it_was(tmp_path: Path, options: list[str], program: str) -> None:
    (tmp_path / "job.toml").write_text(
        f"[roles.near]\nentry = '{PROGRAM}:near'\nkind = 'simple'\n"
        f"restart = {{ policy = 'never' }}\n"
        f"[roles.far]\nentry = '{PROGRAM}:Far'\nkind = 'simple'\ntotal = 2\ndriver = false\n"
    )
    # Without its cache, hypothesis would parse the package anew in each job.
    env = {"PRETENDED_HOSTS": "h1:1,h2:2", "HYPOTHESIS_STORAGE_DIRECTORY": f"{ROOT}/.hypothesis"}
    if LONG in os.environ:
        env[LONG] = os.environ[LONG]
    job = Job(
        [*options, "--preload", "numpy,hypothesis", "--job", "job.toml"],
        cwd=tmp_path,
        env=env,
        program=program,
    )
    try:
        assert job.wait(150 + 2 * int(env.get(LONG, 0))) == 0, job.describe()
        assert "every value arrived as it was" in job.out
        job.assert_nothing_left()
    finally:
        job.close()
