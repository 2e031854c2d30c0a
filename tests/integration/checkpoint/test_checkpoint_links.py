"""Removing a step removes its symbolic links, and never what they point to."""

import os
import shutil

import pytest

from runtime.checkpoint.manager import CheckpointManager


def save_steps(folder, steps, **options):
    manager = CheckpointManager(folder, **options)
    if manager.list_checkpoints_sync():
        manager.restore()
    for step in steps:
        manager.save({"step": step}, step)
    manager.wait_sync()
    return manager


def link_folders_and_files(source, target):
    target.mkdir()
    for path in source.glob("checkpoint-*"):
        (target / path.name).symlink_to(path)


def link_only_files(source, target):
    shutil.copytree(source, target, copy_function=os.symlink)


@pytest.mark.parametrize("link", [link_folders_and_files, link_only_files])
@pytest.mark.parametrize(
    "remove_step",
    [
        pytest.param(lambda folder: save_steps(folder, [2], keep_last_n=1), id="retention"),
        pytest.param(lambda folder: save_steps(folder, [1]), id="replacement"),
        pytest.param(lambda folder: CheckpointManager(folder).delete_sync(1), id="delete"),
    ],
)
def test_a_linked_step_of_another_run_stays(tmp_path, link, remove_step, caplog):
    base = save_steps(tmp_path / "base", [1])
    branch = tmp_path / "branch"
    link(tmp_path / "base", branch)

    remove_step(branch)

    assert base.restore() == {"step": 1}
    assert not any(path.is_symlink() for path in branch.glob("checkpoint-*"))
    assert not caplog.records


def test_retention_works_in_a_root_that_is_a_link(tmp_path):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    root = tmp_path / "checkpoints"
    root.symlink_to(scratch)

    save_steps(root, [1, 2], keep_last_n=1)

    assert root.is_symlink()
    assert list(scratch.glob("checkpoint-2.*"))
    assert not list(scratch.glob("checkpoint-1.*"))
