"""A writer that freezes in its commit stops no save, and spoils none when it wakes."""

import os

import pytest

from runtime import CheckpointManager
from runtime.checkpoint.series import Series
from runtime.processes import lease
from runtime.storage import locks
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.faults import Died, RecordingFiles
from tests.unit.checkpoint.saves import save


class FreezingFiles(RecordingFiles):
    """Let something else happen just before a file gets its name."""

    def __init__(self, name, meanwhile):
        super().__init__()
        self._name = name
        self._meanwhile = meanwhile

    def rename(self, source, target):
        if target.endswith(self._name):
            self._meanwhile()
        super().rename(source, target)


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(locks, "LOCK_TIMEOUT_S", 0.0)


def test_a_lock_that_is_not_given_back_is_waited_for_once(tmp_path, caplog):
    manager = CheckpointManager(tmp_path, keep_last_n=1)
    with locks.lock_folder(str(tmp_path)):
        for step in (1, 2):
            manager.save_sync(b"weights", step)
    assert manager.list_checkpoints_sync() == [2]
    assert caplog.text.count("going on without the folder's lock") == 1


def test_a_frozen_writer_does_not_replace_its_successor_s_state(tmp_path):
    frozen = FreezingFiles("manifest.json", lambda: save(tmp_path, "successor", keep=1))
    assert save(tmp_path, "frozen", files=frozen, keep=1)
    assert CheckpointManager(tmp_path).restore() == "successor"


@pytest.mark.parametrize("name", [".ckpt", ".sha256"])
def test_a_frozen_writer_leaves_bytes_that_agree_with_their_digest(tmp_path, name):
    successor = CheckpointManager(tmp_path)
    frozen = FreezingFiles(name, lambda: successor.save_sync(b"successor", 1))
    Series(FolderStore(tmp_path, frozen)).commit(1, memoryview(b"frozen"))
    assert successor.verify_sync(1)


@pytest.mark.parametrize("checks_before_freeze", [0, 1], ids=["digest", "bytes"])
def test_a_lost_host_does_not_replace_its_successor_s_bytes(
    tmp_path, monkeypatch, checks_before_freeze
):
    successor = CheckpointManager(tmp_path)
    fates = iter(["held"] * checks_before_freeze + ["frozen"])

    def check_lease(path):
        fate = next(fates, "lost") if path else "held"
        if fate == "frozen":
            successor.save_sync(b"successor", 1)
        if fate == "lost":
            raise Died

    monkeypatch.setattr(lease, "wait_until_held", check_lease)
    with pytest.raises(Died):
        Series(FolderStore(tmp_path, lease_path="lease")).commit(1, memoryview(b"frozen"))
    assert successor.load_sync(1) == b"successor"


def test_a_host_with_a_lease_saves_where_there_are_no_hard_links(tmp_path, monkeypatch):
    def refuse(source, target):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    series = Series(FolderStore(tmp_path, lease_path=lease.locate(str(tmp_path))))
    series.commit(1, memoryview(b"weights"))
    assert series.fetch(1) == b"weights"
