"""How the small files of a job are replaced, and who may read its logs."""

import asyncio
import os
import shutil
import stat
from pathlib import Path

import pytest

from runtime.processes.disks import DEFAULT_LOGS, make_folder_in_logs, make_log_folder, replace_file


def test_a_replaced_file_has_the_new_content_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "record"
    path.write_bytes(b"old")
    replace_file(str(path), b"new", mode=0o600)
    assert path.read_bytes() == b"new"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_failure_leaves_no_draft(tmp_path: Path) -> None:
    (tmp_path / "record").mkdir()
    with pytest.raises(IsADirectoryError):
        replace_file(str(tmp_path / "record"), b"new")
    assert os.listdir(tmp_path) == ["record"]


def test_the_default_logs_are_private_if_they_exist_or_are_removed(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    logs = tmp_path / ".runtime" / "logs"
    logs.mkdir(0o755, parents=True)
    folder = asyncio.run(make_log_folder(DEFAULT_LOGS, "job"))
    assert (Path(folder).parent, stat.S_IMODE(logs.stat().st_mode)) == (logs, 0o700)

    shutil.rmtree(logs.parent)
    make_folder_in_logs(f"{folder}/attempt_0")
    assert stat.S_IMODE(logs.stat().st_mode) == 0o700


def test_a_named_log_folder_follows_the_umask(tmp_path):
    (tmp_path / "plain").mkdir()
    folder = asyncio.run(make_log_folder(str(tmp_path / "team"), "job"))
    make_folder_in_logs(f"{folder}/attempt_0")
    modes = {path.stat().st_mode for path in tmp_path.rglob("*")}
    assert len(modes) == 1
