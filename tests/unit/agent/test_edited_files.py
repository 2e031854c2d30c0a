"""A restart names the files that were edited while the job ran."""

import pytest

from runtime.agent.edited_files import EditedFiles
from runtime.job import Entry, JobSpec, RoleSpec
from runtime.plan.assignment import Assignment
from runtime.plan.role_files import prepare_own_files


@pytest.fixture
def assignment(tmp_path):
    (tmp_path / "train.py").write_text("import grading")
    (tmp_path / "grading.py").write_text("BONUS = 1")
    job = JobSpec("job", {"reward": RoleSpec("reward", "simple", Entry("script", "train.py"))})
    return Assignment("id", job, "host", "", "", str(tmp_path), {})


@pytest.mark.may_block
async def test_an_edit_is_named_until_the_user_restarts_with_it(assignment, tmp_path):
    said = []
    files = EditedFiles(assignment, said.append)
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
    files = EditedFiles(assignment, said.append)
    for _ in range(2):
        await files.check("reward")
    assert not said
