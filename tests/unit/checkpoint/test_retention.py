"""Which steps stay: by what was recorded with them, and never by file times."""

import json
import os
import shutil
import threading

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from runtime import CheckpointCorrupt, CheckpointManager
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.layout import name_manifest
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.retention import choose_expired, choose_generation
from runtime.checkpoint.series import Series
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.saves import save, shard


@given(st.lists(st.integers(0, 12), max_size=30), st.integers(1, 4))
def test_the_steps_that_were_saved_last_stay_with_the_highest(saves, keep_last_n):
    generations = {}
    history = []
    for step in saves:
        generations[step] = choose_generation(step, generations)
        for expired in choose_expired(step, generations, keep_last_n):
            del generations[expired]
        history = [*(earlier for earlier in history if earlier != step), step]
        assert set(generations) == {*history[-keep_last_n:], max(history)}


def test_bad_steps_do_not_count_and_go_only_when_they_are_old():
    generations = dict.fromkeys(range(1, 7))
    assert choose_expired(6, generations, 2, lambda step: step not in (1, 4, 5)) == [1, 2]
    assert choose_expired(6, generations, 3, lambda step: step in (2, 6)) == []


def test_the_highest_good_step_stays_beside_a_higher_bad_one():
    generations = {8: None, 9: None, 1: 1, 2: 1}
    assert choose_expired(2, generations, 1, lambda step: step != 9) == [1]


def save_state(path, step, keep_last_n):
    assert not save(path, step, step=step, keep=keep_last_n)


def save_bytes(path, step, keep_last_n):
    Series(FolderStore(path), keep_last_n=keep_last_n).commit(step, memoryview(b"%d" % step))


def list_steps(path):
    manager = CheckpointManager(path)
    return [step for step in manager._catalog.list_steps() if manager.verify_sync(step)]


@pytest.mark.parametrize("save_step", [save_state, save_bytes])
def test_a_copy_without_times_keeps_the_order_of_a_job_that_went_back(tmp_path, save_step):
    for step in (1100, 1200, 1300, 800, 900):
        save_step(tmp_path / "old", step, None)
    copy = shutil.copytree(tmp_path / "old", tmp_path / "new")
    for seconds, file in enumerate(sorted(copy.iterdir(), reverse=True)):
        os.utime(file, (seconds, seconds))

    save_step(copy, 1000, 5)
    assert list_steps(copy) == [800, 900, 1000, 1200, 1300]
    save_step(copy, 1050, 3)
    assert list_steps(copy) == [900, 1000, 1050, 1300]


def test_the_order_of_the_steps_in_a_folder_is_read_without_a_thread_for_each(tmp_path):
    readers = set()

    class WatchedFolder(FolderStore):
        def read(self, *arguments):
            readers.add(threading.current_thread())
            return super().read(*arguments)

    series = Series(WatchedFolder(tmp_path), keep_last_n=2)
    for step in range(3):
        series.commit(step, memoryview(b"weights"))
    assert readers == {threading.current_thread()}


def forget_generation(path, step):
    """Make a manifest one of those that were written before they recorded a generation."""
    manifest = manifests.read(FolderStore(path), step)
    del manifest["generation"], manifest["keep_last_n"]
    (path / name_manifest(step)).write_bytes(
        manifests._wrap_with_checksum(json.dumps(manifest).encode())
    )


@pytest.mark.parametrize(
    ("next_step", "left"), [(1300, [1100, 1200, 1300]), (800, [600, 700, 800, 1100, 1200])]
)
def test_steps_without_a_generation_stay_if_they_may_be_the_last(tmp_path, next_step, left):
    for step in (1000, 1100, 1200, 500, 600, 700):
        save_state(tmp_path, step, None)
        forget_generation(tmp_path, step)
    save_state(tmp_path, next_step, 3)
    assert list_steps(tmp_path) == left


def test_a_step_with_a_hole_is_not_committed_and_an_old_one_does_not_count(tmp_path, monkeypatch):
    two_of_three = [{"w": shard(torch.rand(6, 2), 0, rank, 3)} for rank in range(2)]
    save_state(tmp_path, 1, 2)
    before = set(tmp_path.rglob("*"))
    assert "state['w'] of shape [6, 2]" in save(tmp_path, *two_of_three, step=2, keep=1)
    assert set(tmp_path.rglob("*")) == before

    with monkeypatch.context() as unchecked:
        unchecked.setattr(SavedStep, "find_fault", lambda step: None)
        assert not save(tmp_path, *two_of_three, step=2)
    forget_generation(tmp_path, 2)
    with pytest.raises(CheckpointCorrupt, match="cannot be restored"):
        CheckpointManager(tmp_path).verify_sync(2)
    save_state(tmp_path, 3, 2)
    assert manifests.list_steps(FolderStore(tmp_path)) == [1, 2, 3]


def test_a_damaged_manifest_does_not_push_a_good_step_out(tmp_path):
    for step in (1, 2):
        save_state(tmp_path, step, 2)
    (tmp_path / name_manifest(2)).write_bytes(b"")
    save_state(tmp_path, 3, 2)
    assert manifests.list_steps(FolderStore(tmp_path)) == [1, 2, 3]
    save_state(tmp_path, 4, 2)
    assert list_steps(tmp_path) == [3, 4]
