"""Code that travels by value means in a worker what it means in its script or notebook."""

from pathlib import Path

import pytest

PROGRAMS = Path(__file__).with_name("by_value_programs")


@pytest.fixture
def run_program(write, launch, tmp_path):
    """Run one of the programs, which makes its own assertions, and return its job."""

    def run_program(name):
        write(f"{name}.py", (PROGRAMS / f"{name}.py").read_text())
        env = {"OMP_NUM_THREADS": "1", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor")}
        job = launch(program=name, env=env)
        assert job.wait(150) == 0, job.describe()
        job.assert_nothing_left()
        return job

    return run_program


def test_the_program_changes_globals_and_the_worker_keeps_its_own_state(run_program):
    job = run_program("state")
    assert "the global UNSEEDED" not in job.err


def test_files_loaded_by_hand_late_folders_and_pools_work_at_every_step(run_program):
    job = run_program("files_and_pools")
    assert "WARNING" not in job.err


def test_tensorclasses_resolvers_and_decorators_of_libraries_arrive(run_program):
    run_program("libraries")


def test_cells_of_a_notebook_change_what_workers_run(run_program):
    run_program("notebook")
