"""The files that were edited while the job ran, or that differ between hosts, are named."""

from dataclasses import replace

import pytest

from runtime.agent.supervision.edited_files import EditedFiles
from runtime.job import Entry, JobSpec, RoleSpec
from runtime.plan.assignment import Assignment
from runtime.plan.role_files import prepare_own_files
from runtime.plan.worker_spec import WorkerOptions
from tests.unit.control.cluster import actors, running


@pytest.fixture
def assignment(tmp_path):
    (tmp_path / "train.py").write_text("import grading")
    (tmp_path / "grading.py").write_text("BONUS = 1")
    job = JobSpec("job", {"reward": RoleSpec("reward", "simple", Entry("script", "train.py"))})
    return Assignment("id", job, "host", "", "", str(tmp_path), {}, WorkerOptions())


@pytest.mark.may_block
async def test_an_edit_is_named_until_the_user_restarts_with_it(assignment, tmp_path):
    said = []
    files = EditedFiles(assignment, None, said.append)
    await files.check("reward")
    (tmp_path / "unused.py").write_text("")
    (tmp_path / "grading.py").write_text("BONUS = 1")
    await files.check("reward")
    assert not said

    (tmp_path / "grading.py").write_text("BONUS = -100")
    await files.check("reward")
    assert said.pop().endswith(f"edited while the job ran: {tmp_path}/grading.py")

    files.intended_hashes["reward"] = prepare_own_files(assignment, "reward")
    await files.check("reward")
    assert not said


@pytest.mark.may_block
async def test_a_file_that_cannot_be_compiled_is_left_to_the_worker(assignment, tmp_path):
    (tmp_path / "grading.py").write_text("def")
    said = []
    files = EditedFiles(assignment, None, said.append)
    for _ in range(2):
        await files.check("reward")
    assert not said


@pytest.mark.may_block
async def test_no_error_of_the_check_reaches_the_agent(assignment, monkeypatch):
    def fail(source, path):
        raise SystemError("AST constructor recursion depth mismatch")

    monkeypatch.setattr("runtime.plan.role_files._compile_source", fail)
    said = []
    await EditedFiles(assignment, None, said.append).check("reward")
    assert not said


@pytest.mark.may_block
async def test_a_host_with_another_copy_is_named_at_the_launch(assignment, tmp_path):
    said = []
    async with running(actors(("reward", 1))) as (_, [worker]):
        for host, bonus in [("h1", 1), ("h2", 1), ("h3", -100)]:
            (tmp_path / "grading.py").write_text(f"BONUS = {bonus}")
            on_host = replace(assignment, host=host, address="10.0.0.1")
            files = EditedFiles(on_host, worker.client.ask, said.append)
            await files.check("reward", is_launch=True)
    [warning] = said
    assert warning.startswith(f"reward runs other code on h3 than on h1: {tmp_path}/grading.py.")
