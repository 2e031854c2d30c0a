"""A step that was saved with `keep=True` stays until the user deletes it."""

import json
import logging

import pytest

from runtime import CheckpointManager, MisuseError
from runtime.checkpoint.format.layout import name_manifest
from runtime.cli import main
from runtime.storage.folder import FolderStore

pytestmark = pytest.mark.usefixtures("writer_on_thread")


def save(path, steps, kept=()):
    manager = CheckpointManager(path, keep_last_n=2)
    for step in steps:
        manager.save({"step": step}, step, keep=step in kept)
    manager.wait_sync()
    return manager


def test_a_kept_step_outlives_a_second_save_and_another_manager(tmp_path):
    save(tmp_path, [1, 2], kept=[2])
    manager = save(tmp_path, [2, 3, 4, 5])
    assert manager.list_checkpoints_sync() == [2, 4, 5]
    assert manager.restore(step=2) == {"step": 2}

    manager.delete_sync(2)
    assert not list(tmp_path.glob("checkpoint-2.*"))
    assert save(tmp_path, [2, 6, 7]).list_checkpoints_sync() == [6, 7]


def test_a_kept_step_stays_after_going_back(tmp_path):
    manager = save(tmp_path, [10, 20, 30, 11, 12, 31], kept=[20])
    assert manager.list_checkpoints_sync() == [12, 20, 31]


def test_a_kept_step_is_durable(tmp_path):
    manager = CheckpointManager(tmp_path)
    manager.save({"step": 1}, 1, durable=False, keep=True).committed.result()
    assert manager.list_checkpoints_sync() == [1]


def test_a_failed_read_costs_no_kept_step_and_keeps_no_other_for_good(tmp_path, monkeypatch):
    manager = save(tmp_path, [1, 2, 3], kept=[1])
    read = FolderStore.read

    def read_or_fail(store, name, *args):
        if name in (name_manifest(1), name_manifest(2)) and args:
            raise OSError("stale file handle")
        return read(store, name, *args)

    with monkeypatch.context() as patch:
        patch.setattr(FolderStore, "read", read_or_fail)
        save(tmp_path, [4])
    assert manager.list_checkpoints_sync() == [1, 2, 3, 4]
    assert save(tmp_path, [5]).list_checkpoints_sync() == [1, 4, 5]


def test_the_listing_marks_kept_steps(tmp_path, capsys):
    save(tmp_path, [1, 2], kept=[1])
    assert main(["ckpt", "ls", str(tmp_path)]) == 0
    rows = capsys.readouterr().out.splitlines()[1:]
    assert [row.split()[:2] for row in rows] == [["1", "kept"], ["2", "state"]]

    assert main(["ckpt", "ls", "--json", str(tmp_path)]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [(row["kind"], row["kept"]) for row in rows] == [("state", True), ("state", False)]


def test_bytes_cannot_be_kept(tmp_path):
    with pytest.raises(MisuseError, match="only for states"):
        CheckpointManager(tmp_path).save_async(b"x", 1, keep=True)


def test_only_the_debug_log_names_saves_and_restores(tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "runtime.checkpoint")
    save(tmp_path, [1]).restore()
    manager = CheckpointManager(tmp_path / "bytes")
    manager.save_sync(b"x", 2)
    manager.load_sync()

    events = [" ".join(message.split()[:3]) for message in caplog.messages]
    assert events == ["saved step 1", "restored step 1", "saved step 2", "loaded step 2"]
    assert {record.levelno for record in caplog.records} == {logging.DEBUG}
