"""Smoke tests run one real job for each feature. Their variants belong in tests/integration."""

import pytest


@pytest.fixture
def run_job(launch):
    """Provide `run_job(*options)`, which returns the output of a job that must end well."""

    def run_job(*options, **settings):
        job = launch(*options, **settings)
        assert job.wait(120) == 0, job.describe()
        job.assert_nothing_left(within=30)
        return job.out

    return run_job


@pytest.fixture
def run_program(write, run_job):
    """Provide `run_program(text)` for a program that starts its job itself."""

    def run_program(text):
        write("program.py", text)
        return run_job(program="program")

    return run_program
